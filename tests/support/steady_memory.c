/* LD_PRELOAD library that keeps the kernel from taking the pages of a dataplane's memory tier. */
#define _GNU_SOURCE
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

/* The tier marks whole huge pages. The dataplane's smaller probe of MADV_FREE must still succeed. */
#define HUGE_PAGE_BYTES (2 << 20)

static int is_dataplane;

__attribute__((constructor)) static void read_command(int count, char **arguments) {
  for (int i = 1; i < count; ++i)
    is_dataplane |= strcmp(arguments[i], "dataplane") == 0;
}

int madvise(void *address, size_t size, int advice) {
  if (is_dataplane && advice == MADV_FREE && size >= HUGE_PAGE_BYTES) return 0;
  return (int)syscall(SYS_madvise, address, size, advice);
}
