/* Counts the calls and the executed bytecodes of each Python function, in CPython 3.11. */
#include <Python.h>

#define SLOTS 65536 /* Several times the number of functions that run. */

static struct slot { PyObject *code; long calls, bytecodes; } slots[SLOTS];

/* A hash table with linear probing. It keeps each code object alive, so addresses stay unique. */
static struct slot *slot_of(PyObject *code) {
    size_t i = ((size_t)code >> 4) % SLOTS;
    while (slots[i].code && slots[i].code != code) i = (i + 1) % SLOTS;
    if (!slots[i].code) slots[i].code = Py_NewRef(code);
    return &slots[i];
}

static int trace(PyObject *f_trace_opcodes, PyFrameObject *frame, int event, PyObject *arg) {
    PyObject *code = (PyObject *)PyFrame_GetCode(frame);
    int status = 0;
    if (event == PyTrace_OPCODE) {
        slot_of(code)->bytecodes++;
    } else if (event == PyTrace_CALL) {
        slot_of(code)->calls++;
        status = PyObject_SetAttr((PyObject *)frame, f_trace_opcodes, Py_True);
    }
    Py_DECREF(code);
    return status;
}

static PyObject *enable(PyObject *module, PyObject *is_on) {
    PyObject *f_trace_opcodes = PyUnicode_InternFromString("f_trace_opcodes");
    if (!f_trace_opcodes) return NULL;
    PyEval_SetTrace(is_on == Py_True ? trace : NULL, f_trace_opcodes);
    Py_DECREF(f_trace_opcodes);
    Py_RETURN_NONE;
}

static PyObject *take_rows(PyObject *module, PyObject *unused) {
    PyObject *list = PyList_New(0);
    for (struct slot *slot = slots; list && slot < slots + SLOTS; slot++) {
        if (!slot->calls && !slot->bytecodes) continue;
        PyObject *row = Py_BuildValue("Oll", slot->code, slot->calls, slot->bytecodes);
        if (!row || PyList_Append(list, row) < 0) Py_CLEAR(list);
        Py_XDECREF(row);
        slot->calls = slot->bytecodes = 0;
    }
    return list;
}

static PyMethodDef methods[] = {
    {"enable", enable, METH_O, "Start or stop counting in this thread."},
    {"take_rows", take_rows, METH_NOARGS, "Return each (code, calls, bytecodes), and reset them."},
    {NULL},
};
static PyModuleDef module = {PyModuleDef_HEAD_INIT, "tally", NULL, -1, methods};

PyMODINIT_FUNC PyInit_tally(void) { return PyModule_Create(&module); }
