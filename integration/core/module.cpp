// The module akv_client._native, which _native.pyi documents. It uses only the stable ABI of Python 3.10.
//
// References are counted manually instead of with RAII. If a daemon thread tries to acquire the GIL during
// shutdown, Python terminates the thread by unwinding its stack, so a destructor would run without the GIL.
#define Py_LIMITED_API 0x030A0000
#include <Python.h>

#include <unordered_map>

#include "portability.hpp"
#include "python_api.hpp"
#include "transport.hpp"

// These two functions replace Py_buffer, which joined the stable ABI only in Python 3.11. They have always
// been in the stable ABI, but are declared here because newer headers omit them. The returned address is
// valid only while another object, here a memoryview, keeps the buffer exported.
#pragma GCC diagnostic ignored "-Wdeprecated-declarations"
extern "C" {
PyAPI_FUNC(int) PyObject_AsReadBuffer(PyObject*, const void**, Py_ssize_t*);
PyAPI_FUNC(int) PyObject_AsWriteBuffer(PyObject*, void**, Py_ssize_t*);
}

namespace akv::client {
namespace {

constexpr size_t max_completions = 2 * max_calls;
constexpr Seconds signal_check_interval = 1;

// Returns the Python tuple (code, text). Invalid UTF-8 is replaced, because the text may quote arbitrary
// bytes from the gateway.
template <typename Enum>
PyObject* to_pair(Enum code, const std::string& text) {
  return Py_BuildValue("iN", static_cast<int>(code),
                       PyUnicode_DecodeUTF8(text.data(), std::ssize(text), "replace"));
}

PyObject* to_python(const std::optional<Error>& error) {
  return error ? to_pair(error->kind, error->message) : none();
}

// ---- buffers ---------------------------------------------------------------------------------------

Span memory_of(PyObject* view, bool writable) {
  const void* address = nullptr;
  Py_ssize_t size = 0;
  if (PyObject_AsReadBuffer(view, &address, &size) < 0) {
    raise(PyExc_ValueError, "buffer is not contiguous");
  }
  if (void* ignored = nullptr; writable && PyObject_AsWriteBuffer(view, &ignored, &size) < 0) {
    raise(PyExc_ValueError, "buffer is read-only");
  }
  return {static_cast<char*>(const_cast<void*>(address)), static_cast<size_t>(size)};
}

PyObject* view_address(PyObject* /*module*/, PyObject* args) {
  return translate_exceptions([&] {
    PyObject* view = nullptr;
    int writable = 0;
    check(PyArg_ParseTuple(args, "O!p", &PyMemoryView_Type, &view, &writable));
    return PyLong_FromVoidPtr(memory_of(view, writable != 0).data());
  });
}

// ---- Call ------------------------------------------------------------------------------------------

// The Python side of a Call, which owns the Python objects that keep the call's buffers valid. The Call
// cannot own these objects itself, because the driver thread shares the Call and does not hold the GIL.
struct CallBinding {
  void init(PyObject* args) {
    call = std::make_shared<Call>();
    uint16_t opcode = 0;
    PyObject* keys = nullptr;
    PyObject* prefix = nullptr;
    PyObject* anchor = nullptr;
    PyObject* values = nullptr;
    PyObject* pin = nullptr;
    Seconds timeout = 0;
    Seconds reply_margin = 0;
    const char* tenant = nullptr;
    check(PyArg_ParseTuple(args, "HHSSSO!Odds", &opcode, &call->flags, &keys, &prefix, &anchor, &PyTuple_Type,
                           &values, &pin, &timeout, &reply_margin, &tenant));
    call->tenant = tenant;
    call->opcode = static_cast<Opcode>(opcode);
    call->chain.append(to_view(prefix)).append(to_view(keys));
    call->anchor = to_view(anchor);
    call->prefix_count = to_view(prefix).size() / wire::kKeyBytes;
    call->count = call->opcode == Opcode::stats ? 1 : to_view(keys).size() / wire::kKeyBytes;
    call->deadline = now() + timeout;
    call->gateway_deadline = call->deadline - reply_margin;
    call->fail_all_results();
    if (call->moves_values()) {
      add_values(values, pin);
    }
  }

  void add_values(PyObject* values, PyObject* pin) {
    if (const auto count = static_cast<size_t>(PyTuple_Size(values)); count != call->count) {
      raise(PyExc_ValueError,
            "got " + std::to_string(call->count) + " keys but " + std::to_string(count) + " buffers");
    }
    owners = check(PyList_New(0));
    call->values.resize(call->count);
    for (size_t i = 0; i < call->count; ++i) {
      PyObject* value = PyTuple_GetItem(values, static_cast<Py_ssize_t>(i));
      if (PyList_Check(value) || PyTuple_Check(value)) {
        PyObject* parts = keep(PySequence_Tuple(value));
        for (Py_ssize_t part = 0; part < PyTuple_Size(parts); ++part) {
          call->values[i].append(pin_buffer(PyTuple_GetItem(parts, part), pin));
        }
      } else {
        call->values[i].append(pin_buffer(value, pin));
      }
      if (call->values[i].size() == 0) {
        raise(PyExc_ValueError, "buffer " + std::to_string(i) + " is empty");
      }
      call->total_bytes += call->values[i].size();
    }
  }

  // Prevents a buffer from being freed or resized, and returns its memory. The Python function `pin` handles
  // objects without the buffer protocol, such as tensors.
  Span pin_buffer(PyObject* buffer, PyObject* pin) const {
    const bool writable = call->opcode == Opcode::get;
    PyObject* view = PyMemoryView_FromObject(buffer);
    if (view != nullptr || PyErr_ExceptionMatches(PyExc_TypeError) == 0) {
      return memory_of(keep(view), writable);
    }
    PyErr_Clear();
    PyObject *owner = nullptr, *address = nullptr;
    Py_ssize_t size = 0;
    PyObject* pinned =
        keep(PyObject_CallFunctionObjArgs(pin, buffer, writable ? Py_True : Py_False, nullptr));
    check(PyArg_ParseTuple(pinned, "OO!n", &owner, &PyLong_Type, &address, &size));
    return {static_cast<char*>(PyLong_AsVoidPtr(address)), static_cast<size_t>(size)};
  }

  // Moves a new reference into `owners`.
  PyObject* keep(PyObject* object) const {
    const int status = PyList_Append(owners, check(object));
    Py_DECREF(object);
    check(status == 0);
    return object;
  }

  void clear() { Py_CLEAR(owners); }

  // Returns the call's state. If the call is released, its buffers are unpinned first, because the caller may
  // resize or unmap them as soon as it sees that state.
  Call::State observe() {
    if (transport && transport->inherited() && call->state == Call::State::pending) {
      // Overwrite `error` without destroying it, because the parent's driver thread may have been writing it
      // at the time of the fork.
      std::construct_at(&call->error, closed_error());
      call->state = Call::State::done;
    }
    if (transport && call->state == Call::State::done) {
      transport->release_after_shutdown();
    }
    const Call::State state = call->state;
    if (state == Call::State::released) {
      clear();
    }
    return state;
  }

  Transport& submitted_to() const {
    if (!transport) {
      raise(PyExc_RuntimeError, "the call was not submitted");
    }
    return *transport;
  }

  // Blocks until the call is done. Returns false if a signal handler raised an exception.
  //
  // Python runs signal handlers only in the main thread. That thread wakes periodically to check for signals,
  // because a signal that arrives outside a system call, or in another thread, does not interrupt the wait.
  bool wait(bool interruptible) {
    Transport& target = submitted_to();
    while (observe() == Call::State::pending) {
      const bool checks_signals = interruptible && syscall(SYS_gettid) == getpid();
      without_gil([&] { target.wait(*call, checks_signals ? now() + signal_check_interval : never); });
      if (interruptible && PyErr_CheckSignals() < 0) {
        return false;
      }
    }
    return true;
  }

  // Cancels a call whose caller is leaving with an exception, and waits for any copy in progress.
  void abandon() {
    submitted_to().cancel(call);
    wait(false);
    transport->discard_hits(*call);
  }

  CallPtr call;
  std::shared_ptr<Transport> transport;  // Null until the call is submitted.
  PyObject* owners = nullptr;            // A list of the objects that keep the buffers valid.
};

PyObject* call_state(CallBinding& self, PyObject* /*args*/) {
  return PyLong_FromLong(static_cast<long>(self.observe()));
}

PyObject* call_wait(CallBinding& self, PyObject* /*args*/) {
  check(self.wait(true));
  return to_python(self.call->error);
}

PyObject* call_cancel(CallBinding& self, PyObject* /*args*/) {
  self.submitted_to().cancel(self.call);
  return none();
}

PyObject* call_abandon(CallBinding& self, PyObject* /*args*/) {
  self.abandon();
  return none();
}

PyObject* call_results(CallBinding& self, PyObject* /*args*/) {
  const auto& results = self.call->results;
  return make_list(results.size(), [&](size_t i) { return PyLong_FromUnsignedLongLong(results[i]); });
}

PyObject* call_card(CallBinding& self, PyObject* /*args*/) {
  return PyLong_FromUnsignedLong(self.call->done() ? self.call->card : 0);
}

PyObject* call_own_card(CallBinding& self, PyObject* /*args*/) {
  return PyLong_FromUnsignedLong(self.call->done() ? self.call->own_card : 0);
}

PyObject* call_own_keys(CallBinding& self, PyObject* /*args*/) {
  const std::string_view flags = self.call->done() ? std::string_view(self.call->own_keys) : "";
  return PyBytes_FromStringAndSize(flags.data(), std::ssize(flags));
}

PyObject* call_memory_keys(CallBinding& self, PyObject* /*args*/) {
  const std::string_view flags = self.call->done() ? std::string_view(self.call->memory_keys) : "";
  return PyBytes_FromStringAndSize(flags.data(), std::ssize(flags));
}

PyObject* call_text(CallBinding& self, PyObject* /*args*/) {
  return PyBytes_FromStringAndSize(self.call->text.data(), std::ssize(self.call->text));
}

PyObject* call_type = nullptr;

// ---- Transport -------------------------------------------------------------------------------------

// The Python side of a Transport, which keeps the Python objects of each call alive until the call is
// released. The driver thread does not hold the GIL and cannot drop these references, so most methods call
// `collect` before they return.
struct TransportBinding {
  struct Pending {
    PyObject* binding;  // The _native.Call.
    PyObject* request;  // The akv_client.Request that `poll` returns. Null for a blocking call.
  };

  void init(PyObject* args) {
    PyObject* address = nullptr;
    Seconds timeout = 0;
    Seconds unresponsive_timeout = 0;
    check(PyArg_ParseTuple(args, "Sdd", &address, &timeout, &unresponsive_timeout));
    transport = std::make_shared<Transport>(std::string(to_view(address)), timeout, unresponsive_timeout);
  }

  void clear() {
    drop_pending();
    for (const auto& [request, released] : std::exchange(completions, {})) {
      Py_DECREF(request);
    }
  }

  void drop_pending() {
    for (const auto& [call, objects] : std::exchange(pending, {})) {
      Object<CallBinding>::of(objects.binding).clear();
      Py_DECREF(objects.binding);
      Py_XDECREF(objects.request);
    }
  }

  CallBinding& submit(PyObject* object, PyObject* request) {
    if (PyObject_TypeCheck(object, reinterpret_cast<PyTypeObject*>(call_type)) == 0 ||
        Object<CallBinding>::of(object).transport) {
      raise(PyExc_TypeError, "expected a Call that has not been submitted");
    }
    CallBinding& binding = Object<CallBinding>::of(object);
    pending[binding.call.get()] = {Py_NewRef(object), Py_XNewRef(request)};
    binding.transport = transport;
    binding.call->polled = request != nullptr;
    transport->submit(binding.call);
    return binding;
  }

  // Queues the new completions for `poll`, and unpins released buffers.
  void collect(bool reset_signal = false) {
    std::vector<PyObject*> garbage;  // Released last, because dropping a reference can run any Python code.
    for (const auto& [call, released] : transport->completions.take(reset_signal)) {
      const auto found = pending.find(call.get());
      if (found == pending.end()) {
        continue;
      }
      const auto [binding, request] = found->second;
      if (request != nullptr) {
        completions.emplace_back(Py_NewRef(request), released);
      }
      if (completions.size() > max_completions) {
        transport->diagnostics.count(Counter::completions_dropped);
        garbage.push_back(completions.front().first);
        completions.pop_front();
      }
      if (released) {
        garbage.insert(garbage.end(),
                       {std::exchange(Object<CallBinding>::of(binding).owners, nullptr), binding, request});
        pending.erase(found);
      }
    }
    for (PyObject* object : garbage) {
      Py_XDECREF(object);
    }
  }

  std::shared_ptr<Transport> transport;
  std::unordered_map<const Call*, Pending> pending;   // Calls that are not released.
  std::list<std::pair<PyObject*, bool>> completions;  // For `poll`: each Request, with true if released.
};

PyObject* transport_execute(TransportBinding& self, PyObject* object) {
  CallBinding& binding = self.submit(object, nullptr);
  if (!binding.wait(true)) {
    binding.abandon();
    return nullptr;
  }
  self.collect();
  return to_python(binding.call->error);
}

PyObject* transport_submit(TransportBinding& self, PyObject* args) {
  PyObject *call = nullptr, *request = nullptr;
  check(PyArg_ParseTuple(args, "OO", &call, &request));
  self.submit(call, request);
  self.collect();
  return none();
}

PyObject* transport_poll(TransportBinding& self, PyObject* /*args*/) {
  self.collect(true);
  auto taken = std::exchange(self.completions, {});
  return make_list(taken.size(), [&](size_t) {
    const auto [request, released] = taken.front();
    taken.pop_front();
    return Py_BuildValue("NO", request, released ? Py_True : Py_False);
  });
}

PyObject* transport_is_busy(TransportBinding& self, PyObject* args) {
  PyObject* address = nullptr;
  Py_ssize_t size = 0;
  check(PyArg_ParseTuple(args, "O!n", &PyLong_Type, &address, &size));
  Value value;
  value.append({static_cast<char*>(PyLong_AsVoidPtr(address)), static_cast<size_t>(size)});
  self.transport->release_after_shutdown();
  return PyBool_FromLong(self.transport->quarantine.overlaps(value));
}

PyObject* transport_add_region(TransportBinding& self, PyObject* args) {
  Region region{};
  check(PyArg_ParseTuple(args, "iKKKK", &region.fd, &region.file_offset, &region.padding, &region.address,
                         &region.size));
  self.transport->add_region(region);
  return none();
}

PyObject* transport_report(TransportBinding& self, PyObject* args) {
  uint8_t kind = 0;
  PyObject* message = nullptr;
  check(PyArg_ParseTuple(args, "bS", &kind, &message));
  self.transport->report({static_cast<ErrorKind>(kind), std::string(to_view(message))});
  return none();
}

PyObject* transport_count_outcome(TransportBinding& self, PyObject* args) {
  uint16_t selector = 0;
  uint64_t amount = 0;
  const char* tenant = nullptr;
  check(PyArg_ParseTuple(args, "HKs", &selector, &amount, &tenant));
  self.transport->count_outcome(selector, amount, tenant);
  return none();
}

PyObject* transport_announce(TransportBinding& self, PyObject* args) {
  PyObject* text = nullptr;
  check(PyArg_ParseTuple(args, "S", &text));
  self.transport->announce(std::string(to_view(text)));
  return none();
}

PyObject* transport_attach(TransportBinding& self, PyObject* args) {
  Grant grant{};
  Limits& limits = grant.limits;
  int allows_regions = 0;
  PyObject* arena = nullptr;
  uint64_t requested = 0;
  check(PyArg_ParseTuple(args, "iiiipOK(IIIII)H", &grant.socket, &grant.pidfd, &grant.release_socket,
                         &grant.fence, &allows_regions, &arena, &requested, &limits.max_batch,
                         &limits.credits, &limits.max_frame, &limits.max_value, &limits.max_entries,
                         &grant.version));
  grant.allows_regions = allows_regions != 0;
  grant.arena = memory_of(arena, false);
  without_gil([&] { self.transport->attach(grant, requested); });
  return none();
}

PyObject* transport_run(TransportBinding& self, PyObject* args) {
  Seconds timeout = 0;
  pollfd watched{};
  check(PyArg_ParseTuple(args, "dih", &timeout, &watched.fd, &watched.events));
  bool ready = false;
  without_gil([&] { ready = self.transport->run(now() + timeout, watched); });
  self.collect();
  return PyBool_FromLong(ready);
}

PyObject* transport_take_log(TransportBinding& self, PyObject* /*args*/) {
  const std::vector<LogRecord> log = self.transport->diagnostics.take_log();
  return make_list(log.size(), [&](size_t i) { return to_pair(log[i].level, log[i].message); });
}

PyObject* transport_counters(TransportBinding& self, PyObject* /*args*/) {
  self.collect();
  return make_list(counter_names.size(), [&](size_t i) {
    return Py_BuildValue("sK", counter_names.at(i), self.transport->diagnostics.counter(i));
  });
}

PyObject* transport_last_error(TransportBinding& self, PyObject* /*args*/) {
  return to_python(self.transport->diagnostics.last_error());
}

PyObject* transport_fileno(TransportBinding& self, PyObject* /*args*/) {
  return PyLong_FromLong(self.transport->completions.fd());
}

template <bool (Transport::*test)() const>
PyObject* transport_flag(TransportBinding& self, PyObject* /*args*/) {
  return PyBool_FromLong((*self.transport.*test)());
}

PyObject* transport_stop(TransportBinding& self, PyObject* /*args*/) {
  self.transport->stop();
  return none();
}

PyObject* transport_shut_down(TransportBinding& self, PyObject* /*args*/) {
  without_gil([&] { self.transport->shut_down(); });
  self.transport->completions.close();
  self.collect();
  self.drop_pending();
  return none();
}

PyObject* transport_close_after_fork(TransportBinding& self, PyObject* /*args*/) {
  // Leak the transport, because the parent's threads may have left its members inconsistent at the fork.
  static auto& inherited = *new std::list<std::shared_ptr<Transport>>;
  inherited.push_back(self.transport);
  self.transport->close_after_fork();
  self.clear();
  return none();
}

template <PyObject* (*function)(CallBinding&, PyObject*)>
constexpr PyMethodDef call_method(const char* name) {
  return {name, Object<CallBinding>::method<function>, METH_NOARGS, nullptr};
}

template <PyObject* (*function)(TransportBinding&, PyObject*)>
constexpr PyMethodDef transport_method(const char* name, int flags = METH_NOARGS) {
  return {name, Object<TransportBinding>::method<function>, flags, nullptr};
}

std::array call_methods{
    call_method<call_state>("state"),
    call_method<call_wait>("wait"),
    call_method<call_cancel>("cancel"),
    call_method<call_abandon>("abandon"),
    call_method<call_results>("results"),
    call_method<call_card>("card"),
    call_method<call_own_card>("own_card"),
    call_method<call_own_keys>("own_keys"),
    call_method<call_memory_keys>("memory_keys"),
    call_method<call_text>("text"),
    PyMethodDef{},
};

std::array transport_methods{
    transport_method<transport_execute>("execute", METH_O),
    transport_method<transport_submit>("submit", METH_VARARGS),
    transport_method<transport_poll>("poll"),
    transport_method<transport_is_busy>("is_busy", METH_VARARGS),
    transport_method<transport_add_region>("add_region", METH_VARARGS),
    transport_method<transport_report>("report", METH_VARARGS),
    transport_method<transport_count_outcome>("count_outcome", METH_VARARGS),
    transport_method<transport_announce>("announce", METH_VARARGS),
    transport_method<transport_attach>("attach", METH_VARARGS),
    transport_method<transport_run>("run", METH_VARARGS),
    transport_method<transport_take_log>("take_log"),
    transport_method<transport_counters>("counters"),
    transport_method<transport_last_error>("last_error"),
    transport_method<transport_fileno>("fileno"),
    transport_method<transport_flag<&Transport::closed>>("closed"),
    transport_method<transport_flag<&Transport::connected>>("connected"),
    transport_method<transport_flag<&Transport::has_session>>("has_session"),
    transport_method<transport_stop>("stop"),
    transport_method<transport_shut_down>("shut_down"),
    transport_method<transport_close_after_fork>("close_after_fork"),
    PyMethodDef{},
};

std::array functions{PyMethodDef{"view_address", view_address, METH_VARARGS, nullptr}, PyMethodDef{}};

PyModuleDef definition{PyModuleDef_HEAD_INIT,
                       "akv_client._native",
                       nullptr,
                       -1,
                       functions.data(),
                       nullptr,
                       nullptr,
                       nullptr,
                       nullptr};

}  // namespace
}  // namespace akv::client

PyMODINIT_FUNC PyInit__native() {  // NOLINT(bugprone-reserved-identifier): Python prescribes the name
  using namespace akv::client;
  PyObject* module = PyModule_Create(&definition);
  call_type = Object<CallBinding>::make_type("akv_client._native.Call", call_methods.data());
  PyObject* transport_type =
      Object<TransportBinding>::make_type("akv_client._native.Transport", transport_methods.data());
  if (module != nullptr && (PyModule_AddObjectRef(module, "Call", call_type) < 0 ||
                            PyModule_AddObjectRef(module, "Transport", transport_type) < 0 ||
                            PyModule_AddIntConstant(module, "MAX_CALLS", max_calls) < 0)) {
    Py_CLEAR(module);
  }
  Py_XDECREF(transport_type);
  return module;
}
