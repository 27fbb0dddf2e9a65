// Counts the calls of pthread_cond_signal in the process that preloads it.
#define _GNU_SOURCE
#include <dlfcn.h>

_Atomic long signals;

int pthread_cond_signal(void* condition) {
  // On x86, dlsym may return an older version that is incompatible.
  int (*next)(void*) = dlvsym(RTLD_NEXT, "pthread_cond_signal", "GLIBC_2.3.2");
  if (!next) {
    next = dlsym(RTLD_NEXT, "pthread_cond_signal");
  }
  ++signals;
  return next(condition);
}
