// Lets a module that was built on a newer system load with the glibc and libstdc++ of manylinux_2_28, because
// `akv run` gives the host's build to engines in containers. This header replaces the newer symbols that the
// system headers would use. The packaging and portability tests fail if the module needs any other new
// symbol. Include this header in only one translation unit.
#pragma once

#include <cstddef>
#include <exception>
#include <new>
#include <string>

#if defined(__GLIBC__) && (defined(__x86_64__) || defined(__aarch64__))
// Link to the old symbol version. glibc 2.34 added a second version, with the same code, when the function
// moved from libpthread to libc.
#ifdef __x86_64__
asm(".symver pthread_mutex_trylock, pthread_mutex_trylock@GLIBC_2.2.5");
#else
asm(".symver pthread_mutex_trylock, pthread_mutex_trylock@GLIBC_2.17");
#endif

// This variable is new in glibc 2.32. Zero means that there may be threads, which is always safe to assume.
asm(".hidden __libc_single_threaded");
extern "C" {
char __libc_single_threaded = 0;  // NOLINT
}

#ifdef __GLIBCXX__
// This function is new in the libstdc++ of GCC 11. The definition is weak, because Red Hat's toolchains link
// their own copy.
asm(".hidden _ZSt28__throw_bad_array_new_lengthv");
namespace std {
[[gnu::weak]] void __throw_bad_array_new_length() {  // NOLINT
  throw bad_array_new_length();
}
}  // namespace std

#if _GLIBCXX_RELEASE >= 13
// GCC 13 expects libstdc++ to provide this member of std::string, so instantiate it here for older libraries.
template void std::string::_M_replace_cold(char*, std::size_t, const char*, std::size_t, std::size_t);
#endif

#if _GLIBCXX_RELEASE >= 14
// GCC 14 calls this when an exception reaches a noexcept function.
asm(".hidden __cxa_call_terminate");
extern "C" [[gnu::weak]] void __cxa_call_terminate(void* /*exception*/) noexcept {  // NOLINT
  std::terminate();
}
#endif
#endif
#endif
