// C versions of the functions in pure.py, which documents them.

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

enum { KEY_BYTES = 32, ENTRY_BYTES = 48 };

// Converts a list of integer tuples into a flat array, which the caller frees with PyMem_Free.
static size_t* flatten(PyObject* rows, Py_ssize_t width) {
  size_t* flat = PyMem_New(size_t, (size_t)(PyList_GET_SIZE(rows) * width));
  if (flat == NULL) {
    PyErr_NoMemory();
    return NULL;
  }
  for (Py_ssize_t i = 0; i < PyList_GET_SIZE(rows) * width; ++i) {
    PyObject* item = PyTuple_GetItem(PyList_GET_ITEM(rows, i / width), i % width);
    flat[i] = item == NULL ? SIZE_MAX : PyLong_AsSize_t(item);
    if (flat[i] == SIZE_MAX && PyErr_Occurred()) {
      PyMem_Free(flat);
      return NULL;
    }
  }
  return flat;
}

// Moves a new reference into a list. Returns 0 if creating the item had failed.
static int set_item(PyObject* list, Py_ssize_t index, PyObject* item) {
  PyList_SET_ITEM(list, index, item);
  return item != NULL;
}

static void store_little_endian(char* out, uint64_t value) {
  for (int i = 0; i < 8; ++i) {
    out[i] = (char)(value >> (8 * i));
  }
}

static PyObject* pin(PyObject* Py_UNUSED(module), PyObject* args) {
  PyObject* buffers;
  int writable;
  if (!PyArg_ParseTuple(args, "O!p", &PyList_Type, &buffers, &writable)) {
    return NULL;
  }
  const Py_ssize_t count = PyList_GET_SIZE(buffers);
  PyObject* views = PyList_New(count);
  PyObject* addresses = PyList_New(count);
  PyObject* lengths = PyList_New(count);
  int ok = views != NULL && addresses != NULL && lengths != NULL;
  for (Py_ssize_t i = 0; ok && i < count; ++i) {
    ok = 0;
    PyObject* buffer = PyList_GetItem(buffers, i);
    if (buffer == NULL || !set_item(views, i, PyMemoryView_FromObject(buffer))) {
      break;
    }
    const Py_buffer* view = PyMemoryView_GET_BUFFER(PyList_GET_ITEM(views, i));
    if (!PyBuffer_IsContiguous(view, 'C')) {
      PyErr_SetString(PyExc_ValueError, "buffer is not contiguous");
    } else if (writable && view->readonly) {
      PyErr_SetString(PyExc_ValueError, "buffer is read-only");
    } else {
      ok = set_item(addresses, i, PyLong_FromVoidPtr(view->buf)) &&
           set_item(lengths, i, PyLong_FromSsize_t(view->len));
    }
  }
  PyObject* result = ok ? PyTuple_Pack(3, views, addresses, lengths) : NULL;
  Py_XDECREF(views);
  Py_XDECREF(addresses);
  Py_XDECREF(lengths);
  return result;
}

static PyObject* copy(PyObject* Py_UNUSED(module), PyObject* args) {
  PyObject* list;
  if (!PyArg_ParseTuple(args, "O!", &PyList_Type, &list)) {
    return NULL;
  }
  size_t* moves = flatten(list, 3);
  if (moves == NULL) {
    return NULL;
  }
  const size_t* end = moves + 3 * PyList_GET_SIZE(list);
  PyThreadState* thread = PyEval_SaveThread();
  for (const size_t* move = moves; move != end; move += 3) {
    memmove((void*)move[0], (const void*)move[1], move[2]);
  }
  PyEval_RestoreThread(thread);
  PyMem_Free(moves);
  Py_RETURN_NONE;
}

static PyObject* encode_entries(PyObject* Py_UNUSED(module), PyObject* args) {
  enum { START, END, OFFSET, REGION, FIELDS };
  const char* keys;
  Py_ssize_t key_bytes;
  PyObject *addresses, *lengths, *list;
  if (!PyArg_ParseTuple(args, "y#O!O!O!", &keys, &key_bytes, &PyList_Type, &addresses, &PyList_Type, &lengths,
                        &PyList_Type, &list)) {
    return NULL;
  }
  const Py_ssize_t count = PyList_GET_SIZE(addresses);
  if (PyList_GET_SIZE(lengths) != count || key_bytes != count * KEY_BYTES) {
    return PyErr_Format(PyExc_ValueError, "keys, addresses and lengths differ in number");
  }
  size_t* windows = flatten(list, FIELDS);
  if (windows == NULL) {
    return NULL;
  }
  char* entries = PyMem_Malloc((size_t)count * ENTRY_BYTES);
  if (entries == NULL) {
    PyMem_Free(windows);
    return PyErr_NoMemory();
  }
  const size_t* end = windows + FIELDS * PyList_GET_SIZE(list);
  char* out = entries;
  for (Py_ssize_t i = 0; i < count; ++i, out += ENTRY_BYTES) {
    const size_t address = PyLong_AsSize_t(PyList_GET_ITEM(addresses, i));
    const size_t length = PyLong_AsSize_t(PyList_GET_ITEM(lengths, i));
    const size_t* window = windows;
    while (window != end && (address < window[START] || address + length > window[END])) {
      window += FIELDS;
    }
    if (window == end || PyErr_Occurred()) {
      break;
    }
    memcpy(out, keys + i * KEY_BYTES, KEY_BYTES);
    store_little_endian(out + KEY_BYTES, address - window[START] + window[OFFSET]);
    store_little_endian(out + KEY_BYTES + 8, (uint32_t)length | (uint64_t)window[REGION] << 32);
  }
  PyObject* result = PyErr_Occurred() ? NULL : PyBytes_FromStringAndSize(entries, out - entries);
  PyMem_Free(entries);
  PyMem_Free(windows);
  return result;
}

static PyMethodDef methods[] = {
    {"pin", pin, METH_VARARGS, NULL},
    {"copy", copy, METH_VARARGS, NULL},
    {"encode_entries", encode_entries, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "akv_client._speedups.native",
                                 .m_methods = methods};

PyMODINIT_FUNC PyInit_native(void) {
  return PyModuleDef_Init(&definition);
}
