// Lets a module built on Debian 12 load with the glibc and libstdc++ of manylinux_2_28. It replaces the three
// newer symbols that the headers would use; the packaging tests fail if another one appears.
// Include it in one translation unit only.
#pragma once

#include <new>

#if defined(__GLIBC__) && defined(__x86_64__)
// glibc 2.34 gave this function a second version when it moved from libpthread to libc. Both are the same
// code.
asm(".symver pthread_mutex_trylock, pthread_mutex_trylock@GLIBC_2.2.5");

// New in glibc 2.32. Zero means that there may be threads, which is always safe to assume.
asm(".hidden __libc_single_threaded");
extern "C" {
char __libc_single_threaded = 0;  // NOLINT
}

#ifdef __GLIBCXX__
// New in the libstdc++ of GCC 11. Weak, because Red Hat's toolchains link their own copy.
asm(".hidden _ZSt28__throw_bad_array_new_lengthv");
namespace std {
[[gnu::weak]] void __throw_bad_array_new_length() {  // NOLINT
  throw bad_array_new_length();
}
}  // namespace std
#endif
#endif
