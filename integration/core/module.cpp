// The module akv_client._native, which _native.pyi documents. It uses only the stable ABI of Python 3.10.
//
// References are counted by hand: Python ends a daemon thread that wants the GIL during shutdown by unwinding
// its stack, and a destructor would then run without the GIL.
#define Py_LIMITED_API 0x030A0000
#include <Python.h>

#include <unordered_map>

#include "portability.hpp"
#include "python_api.hpp"
#include "transport.hpp"

// Py_buffer joined the stable ABI only in 3.11. These two have always been in it, although newer headers omit
// them. Their result is valid as long as something else, here a memoryview, holds the buffer.
#pragma GCC diagnostic ignored "-Wdeprecated-declarations"
extern "C" {
PyAPI_FUNC(int) PyObject_AsReadBuffer(PyObject*, const void**, Py_ssize_t*);
PyAPI_FUNC(int) PyObject_AsWriteBuffer(PyObject*, void**, Py_ssize_t*);
}

namespace akv::client {
namespace {

constexpr size_t max_completions = 2 * max_operations;
constexpr Seconds signal_check_interval = 1;

// An enumerator and a message, which may quote arbitrary bytes from the gateway.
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

struct Call {
  void init(PyObject* args) {
    operation = std::make_shared<Operation>();
    Operation& op = *operation;
    PyObject *keys = nullptr, *prefix = nullptr, *anchor = nullptr, *values = nullptr, *pin = nullptr;
    uint16_t opcode = 0;
    Seconds timeout = 0, reply_margin = 0;
    check(PyArg_ParseTuple(args, "HHSSSO!Odd", &opcode, &op.flags, &keys, &prefix, &anchor, &PyTuple_Type,
                           &values, &pin, &timeout, &reply_margin));
    op.opcode = static_cast<Opcode>(opcode);
    op.chain.append(to_view(prefix)).append(to_view(keys));
    op.anchor = to_view(anchor);
    op.prefix_count = to_view(prefix).size() / wire::kKeyBytes;
    op.count =
        op.opcode == Opcode::stats ? 1 : to_view(keys).size() / wire::kKeyBytes;  // STATS has one frame.
    op.deadline = now() + timeout;
    op.gateway_deadline = op.deadline - reply_margin;
    op.fail_all_results();
    if (op.moves_values()) {
      add_values(values, pin);
    }
  }

  void add_values(PyObject* values, PyObject* pin) {
    Operation& op = *operation;
    if (const auto count = static_cast<size_t>(PyTuple_Size(values)); count != op.count) {
      raise(PyExc_ValueError,
            "got " + std::to_string(op.count) + " keys but " + std::to_string(count) + " buffers");
    }
    owners = check(PyList_New(0));
    op.values.resize(op.count);
    for (size_t i = 0; i < op.count; ++i) {
      PyObject* value = PyTuple_GetItem(values, static_cast<Py_ssize_t>(i));
      if (PyList_Check(value) || PyTuple_Check(value)) {
        PyObject* parts = keep(PySequence_Tuple(value));
        for (Py_ssize_t part = 0; part < PyTuple_Size(parts); ++part) {
          op.values[i].append(pin_buffer(PyTuple_GetItem(parts, part), pin));
        }
      } else {
        op.values[i].append(pin_buffer(value, pin));
      }
      if (op.values[i].size() == 0) {
        raise(PyExc_ValueError, "buffer " + std::to_string(i) + " is empty");
      }
      op.total_bytes += op.values[i].size();
    }
  }

  Span pin_buffer(PyObject* buffer, PyObject* pin) const {
    const bool writable = operation->opcode == Opcode::get;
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

  // Unpins the buffers before the caller learns that it may resize or unmap them.
  Operation::State observe() {
    if (transport && transport->inherited() && operation->state == Operation::State::pending) {
      std::construct_at(&operation->error, closed_error());  // The parent's driver may have been writing it.
      operation->state = Operation::State::done;
    }
    if (transport && operation->state == Operation::State::done) {
      transport->release_after_shutdown();
    }
    const Operation::State state = operation->state;
    if (state == Operation::State::released) {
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

  // Returns false if a signal handler raised. Handlers run only in the main thread, which therefore looks up
  // now and then: a signal that arrives outside a system call, or in another thread, interrupts nothing.
  bool wait(bool interruptible) {
    Transport& core = submitted_to();
    while (observe() == Operation::State::pending) {
      const bool checks_signals = interruptible && syscall(SYS_gettid) == getpid();
      without_gil([&] { core.wait(*operation, checks_signals ? now() + signal_check_interval : never); });
      if (interruptible && PyErr_CheckSignals() < 0) {
        return false;
      }
    }
    return true;
  }

  // Cancels a call whose caller gets an exception, and waits for any copy in progress.
  void abandon() {
    submitted_to().cancel(operation);
    wait(false);
    transport->discard_hits(*operation);
  }

  OperationPtr operation;
  std::shared_ptr<Transport> transport;
  PyObject* owners = nullptr;  // A list of the objects that keep the buffers in place.
};

PyObject* call_state(Call& call, PyObject* /*args*/) {
  return PyLong_FromLong(static_cast<long>(call.observe()));
}

PyObject* call_wait(Call& call, PyObject* /*args*/) {
  check(call.wait(true));
  return to_python(call.operation->error);
}

PyObject* call_cancel(Call& call, PyObject* /*args*/) {
  call.submitted_to().cancel(call.operation);
  return none();
}

PyObject* call_abandon(Call& call, PyObject* /*args*/) {
  call.abandon();
  return none();
}

PyObject* call_results(Call& call, PyObject* /*args*/) {
  const auto& results = call.operation->results;
  return make_list(results.size(), [&](size_t i) { return PyLong_FromUnsignedLongLong(results[i]); });
}

PyObject* call_card(Call& call, PyObject* /*args*/) {
  return PyLong_FromUnsignedLong(call.operation->done() ? call.operation->card : 0);
}

PyObject* call_text(Call& call, PyObject* /*args*/) {
  return PyBytes_FromStringAndSize(call.operation->text.data(), std::ssize(call.operation->text));
}

PyObject* call_type = nullptr;

// ---- Transport -------------------------------------------------------------------------------------

// Owns the Python objects of a transport's calls. The driver has no GIL, so later calls collect them.
struct Handle {
  struct Pending {
    PyObject* call;
    PyObject* request;  // Null for a blocking call.
  };

  void init(PyObject* args) {
    PyObject* address = nullptr;
    Seconds timeout = 0, unresponsive_timeout = 0;
    check(PyArg_ParseTuple(args, "Sdd", &address, &timeout, &unresponsive_timeout));
    core = std::make_shared<Transport>(std::string(to_view(address)), timeout, unresponsive_timeout);
  }

  void clear() {
    drop_pending();
    for (const auto& [request, released] : std::exchange(completions, {})) {
      Py_DECREF(request);
    }
  }

  void drop_pending() {
    for (const auto& [operation, objects] : std::exchange(pending, {})) {
      Object<Call>::of(objects.call).clear();
      Py_DECREF(objects.call);
      Py_XDECREF(objects.request);
    }
  }

  Call& submit(PyObject* object, PyObject* request) {
    if (PyObject_TypeCheck(object, reinterpret_cast<PyTypeObject*>(call_type)) == 0 ||
        Object<Call>::of(object).transport) {
      raise(PyExc_TypeError, "expected a Call that has not been submitted");
    }
    Call& call = Object<Call>::of(object);
    pending[call.operation.get()] = {Py_NewRef(object), Py_XNewRef(request)};
    call.transport = core;
    call.operation->polled = request != nullptr;
    core->submit(call.operation);
    return call;
  }

  // Queues the new completions for `poll`, and unpins released buffers.
  void collect(bool reset_signal = false) {
    std::vector<PyObject*> garbage;  // Dropping a reference can run any Python code, so that comes last.
    for (const auto& [operation, released] : core->completions.take(reset_signal)) {
      const auto found = pending.find(operation.get());
      if (found == pending.end()) {
        continue;
      }
      const auto [call, request] = found->second;
      if (request != nullptr) {
        completions.emplace_back(Py_NewRef(request), released);
      }
      if (completions.size() > max_completions) {
        core->diagnostics.count(Counter::completions_dropped);
        garbage.push_back(completions.front().first);
        completions.pop_front();
      }
      if (released) {
        garbage.insert(garbage.end(), {std::exchange(Object<Call>::of(call).owners, nullptr), call, request});
        pending.erase(found);
      }
    }
    for (PyObject* object : garbage) {
      Py_XDECREF(object);
    }
  }

  std::shared_ptr<Transport> core;
  std::unordered_map<const Operation*, Pending> pending;  // Calls that are not released.
  std::list<std::pair<PyObject*, bool>> completions;
};

PyObject* transport_call(Handle& handle, PyObject* object) {
  Call& call = handle.submit(object, nullptr);
  if (!call.wait(true)) {
    call.abandon();
    return nullptr;
  }
  handle.collect();
  return to_python(call.operation->error);
}

PyObject* transport_submit(Handle& handle, PyObject* args) {
  PyObject *call = nullptr, *request = nullptr;
  check(PyArg_ParseTuple(args, "OO", &call, &request));
  handle.submit(call, request);
  handle.collect();
  return none();
}

PyObject* transport_poll(Handle& handle, PyObject* /*args*/) {
  handle.collect(true);
  auto taken = std::exchange(handle.completions, {});
  return make_list(taken.size(), [&](size_t) {
    const auto [request, released] = taken.front();
    taken.pop_front();
    return Py_BuildValue("NO", request, released ? Py_True : Py_False);
  });
}

PyObject* transport_is_busy(Handle& handle, PyObject* args) {
  PyObject* address = nullptr;
  Py_ssize_t size = 0;
  check(PyArg_ParseTuple(args, "O!n", &PyLong_Type, &address, &size));
  Value value;
  value.append({static_cast<char*>(PyLong_AsVoidPtr(address)), static_cast<size_t>(size)});
  handle.core->release_after_shutdown();
  return PyBool_FromLong(handle.core->quarantine.overlaps(value));
}

PyObject* transport_add_region(Handle& handle, PyObject* args) {
  Region region{};
  check(PyArg_ParseTuple(args, "iKKKK", &region.fd, &region.file_offset, &region.padding, &region.address,
                         &region.size));
  handle.core->add_region(region);
  return none();
}

PyObject* transport_report(Handle& handle, PyObject* args) {
  uint8_t kind = 0;
  PyObject* message = nullptr;
  check(PyArg_ParseTuple(args, "bS", &kind, &message));
  handle.core->report({static_cast<ErrorKind>(kind), std::string(to_view(message))});
  return none();
}

PyObject* transport_count_misses(Handle& handle, PyObject* args) {
  uint16_t reason = 0;
  uint64_t blocks = 0;
  check(PyArg_ParseTuple(args, "HK", &reason, &blocks));
  handle.core->count_misses(reason, blocks);
  return none();
}

PyObject* transport_announce(Handle& handle, PyObject* args) {
  PyObject* text = nullptr;
  check(PyArg_ParseTuple(args, "S", &text));
  handle.core->announce(std::string(to_view(text)));
  return none();
}

PyObject* transport_attach(Handle& handle, PyObject* args) {
  Grant grant{};
  Limits& limits = grant.limits;
  int allows_regions = 0;
  PyObject* arena = nullptr;
  uint64_t requested = 0;
  check(PyArg_ParseTuple(args, "iiipOK(IIIII)", &grant.socket, &grant.pidfd, &grant.release_socket,
                         &allows_regions, &arena, &requested, &limits.max_batch, &limits.credits,
                         &limits.max_frame, &limits.max_value, &limits.max_entries));
  grant.allows_regions = allows_regions != 0;
  grant.arena = memory_of(arena, false);
  without_gil([&] { handle.core->attach(grant, requested); });
  return none();
}

PyObject* transport_run(Handle& handle, PyObject* args) {
  Seconds timeout = 0;
  pollfd watched{};
  check(PyArg_ParseTuple(args, "dih", &timeout, &watched.fd, &watched.events));
  bool ready = false;
  without_gil([&] { ready = handle.core->run(now() + timeout, watched); });
  handle.collect();
  return PyBool_FromLong(ready);
}

PyObject* transport_take_log(Handle& handle, PyObject* /*args*/) {
  const std::vector<LogRecord> log = handle.core->diagnostics.take_log();
  return make_list(log.size(), [&](size_t i) { return to_pair(log[i].level, log[i].message); });
}

PyObject* transport_counters(Handle& handle, PyObject* /*args*/) {
  handle.collect();
  return make_list(counter_names.size(), [&](size_t i) {
    return Py_BuildValue("sK", counter_names.at(i), handle.core->diagnostics.counter(i));
  });
}

PyObject* transport_last_error(Handle& handle, PyObject* /*args*/) {
  return to_python(handle.core->diagnostics.last_error());
}

PyObject* transport_fileno(Handle& handle, PyObject* /*args*/) {
  return PyLong_FromLong(handle.core->completions.fd());
}

template <bool (Transport::*test)() const>
PyObject* transport_flag(Handle& handle, PyObject* /*args*/) {
  return PyBool_FromLong((*handle.core.*test)());
}

PyObject* transport_stop(Handle& handle, PyObject* /*args*/) {
  handle.core->stop();
  return none();
}

PyObject* transport_shut_down(Handle& handle, PyObject* /*args*/) {
  without_gil([&] { handle.core->shut_down(); });
  handle.core->completions.close();
  handle.collect();
  handle.drop_pending();
  return none();
}

PyObject* transport_close_after_fork(Handle& handle, PyObject* /*args*/) {
  static auto& inherited = *new std::list<std::shared_ptr<Transport>>;  // The child must not destroy them.
  inherited.push_back(handle.core);
  handle.core->close_after_fork();
  handle.clear();
  return none();
}

template <PyObject* (*function)(Call&, PyObject*)>
constexpr PyMethodDef call_method(const char* name) {
  return {name, Object<Call>::method<function>, METH_NOARGS, nullptr};
}

template <PyObject* (*function)(Handle&, PyObject*)>
constexpr PyMethodDef transport_method(const char* name, int flags = METH_NOARGS) {
  return {name, Object<Handle>::method<function>, flags, nullptr};
}

std::array call_methods{
    call_method<call_state>("state"),     call_method<call_wait>("wait"),
    call_method<call_cancel>("cancel"),   call_method<call_abandon>("abandon"),
    call_method<call_results>("results"), call_method<call_card>("card"),
    call_method<call_text>("text"),       PyMethodDef{},
};

std::array transport_methods{
    transport_method<transport_call>("call", METH_O),
    transport_method<transport_submit>("submit", METH_VARARGS),
    transport_method<transport_poll>("poll"),
    transport_method<transport_is_busy>("is_busy", METH_VARARGS),
    transport_method<transport_add_region>("add_region", METH_VARARGS),
    transport_method<transport_report>("report", METH_VARARGS),
    transport_method<transport_count_misses>("count_misses", METH_VARARGS),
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
  call_type = Object<Call>::make_type("akv_client._native.Call", call_methods.data());
  PyObject* transport_type =
      Object<Handle>::make_type("akv_client._native.Transport", transport_methods.data());
  if (module != nullptr && (PyModule_AddObjectRef(module, "Call", call_type) < 0 ||
                            PyModule_AddObjectRef(module, "Transport", transport_type) < 0 ||
                            PyModule_AddIntConstant(module, "MAX_OPERATIONS", max_operations) < 0)) {
    Py_CLEAR(module);
  }
  Py_XDECREF(transport_type);
  return module;
}
