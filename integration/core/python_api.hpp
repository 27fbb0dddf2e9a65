// Helpers for exceptions, the GIL and objects in Python's C API. Define Py_LIMITED_API before including this
// header.
#pragma once

#include <Python.h>

#include <array>
#include <cerrno>
#include <memory>
#include <string>
#include <string_view>
#include <system_error>

namespace akv::client {

struct PythonError {};  // The Python exception is already set.

// Returns the result of a C API function, or throws PythonError if the result is null or zero.
template <typename T>
T check(T result) {
  if (!result) {
    throw PythonError{};
  }
  return result;
}

[[noreturn]] inline void raise(PyObject* type, const std::string& message) {
  PyErr_SetString(type, message.c_str());
  throw PythonError{};
}

// Returns the result of `body`, or null with a Python exception set.
template <typename Body>
PyObject* translate_exceptions(Body body) {
  try {
    return body();
  } catch (const PythonError&) {
    return nullptr;
  } catch (const std::system_error& error) {
    errno = error.code().value();
    return PyErr_SetFromErrno(PyExc_OSError);
  } catch (const std::bad_alloc&) {
    return PyErr_NoMemory();
  }
}

template <typename Body>
void without_gil(Body body) {
  PyThreadState* thread = PyEval_SaveThread();
  try {
    body();
  } catch (const std::exception&) {
    PyEval_RestoreThread(thread);
    throw;
  }
  PyEval_RestoreThread(thread);
}

inline PyObject* none() {
  return Py_NewRef(Py_None);
}

inline std::string_view to_view(PyObject* bytes) {
  return {PyBytes_AsString(bytes), static_cast<size_t>(PyBytes_Size(bytes))};
}

// Returns a new list of the items `make(index)`, or null if `make` fails. `make` must return a new reference.
template <typename Make>
PyObject* make_list(size_t size, Make make) {
  PyObject* list = check(PyList_New(static_cast<Py_ssize_t>(size)));
  for (size_t i = 0; list != nullptr && i < size; ++i) {
    PyObject* item = make(i);
    if (item == nullptr || PyList_SetItem(list, static_cast<Py_ssize_t>(i), item) < 0) {
      Py_CLEAR(list);
    }
  }
  return list;
}

// A Python object that wraps a T. T must have the methods `init(args)` and `clear()`.
template <typename T>
struct Object {
  PyObject base;
  T value;

  static T& of(PyObject* self) { return reinterpret_cast<Object*>(self)->value; }

  static PyObject* create(PyTypeObject* type, PyObject* args, PyObject* /*keywords*/) {
    PyObject* self = PyType_GenericAlloc(type, 0);
    const auto init = [&] {
      std::construct_at(&of(self))->init(args);
      return self;
    };
    if (self != nullptr && translate_exceptions(init) == nullptr) {
      Py_CLEAR(self);
    }
    return self;
  }

  static void destroy(PyObject* self) {
    auto* type = reinterpret_cast<PyObject*>(Py_TYPE(self));
    of(self).clear();
    std::destroy_at(&of(self));
    PyObject_Free(self);
    Py_DECREF(type);
  }

  template <PyObject* (*function)(T&, PyObject*)>
  static PyObject* method(PyObject* self, PyObject* args) {
    return translate_exceptions([&] { return function(of(self), args); });
  }

  static PyObject* make_type(const char* name, PyMethodDef* methods) {
    std::array<PyType_Slot, 4> slots{{{Py_tp_new, reinterpret_cast<void*>(create)},
                                      {Py_tp_dealloc, reinterpret_cast<void*>(destroy)},
                                      {Py_tp_methods, methods}}};
    PyType_Spec spec{name, sizeof(Object), 0, Py_TPFLAGS_DEFAULT, slots.data()};
    return PyType_FromSpec(&spec);
  }
};

}  // namespace akv::client
