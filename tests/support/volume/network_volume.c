/* LD_PRELOAD library that makes the directory $AKV_TEST_VOLUME behave like a network volume without
 * fallocate() and direct I/O. While the directory contains a link named after pwritev, fdatasync or flock,
 * that call fails with the errno value that the link points to. pwritev includes pwrite. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/uio.h>
#include <unistd.h>

#define REAL(name) (__extension__(__typeof__(&name)) dlsym(RTLD_NEXT, #name))

static int is_on_volume(int fd) {
  char link[64];
  char path[PATH_MAX] = "";
  const char *volume = getenv("AKV_TEST_VOLUME");
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  return readlink(link, path, sizeof path - 1) > 0 && strncmp(path, volume, strlen(volume)) == 0;
}

static int fails(int fd, const char *call) {
  char link[PATH_MAX];
  char number[16] = "";
  snprintf(link, sizeof link, "%s/%s", getenv("AKV_TEST_VOLUME"), call);
  if (!is_on_volume(fd) || readlink(link, number, sizeof number - 1) < 0) return 0;
  errno = atoi(number);
  return 1;
}

int open(const char *path, int flags, ...) {
  va_list arguments;
  va_start(arguments, flags);
  const mode_t mode = va_arg(arguments, mode_t);
  va_end(arguments);
  const int fd = REAL(open)(path, flags, mode);
  if (fd < 0 || !(flags & O_DIRECT) || !is_on_volume(fd)) return fd;
  close(fd);
  errno = EINVAL;
  return -1;
}

int fallocate(int fd, int mode, off_t offset, off_t bytes) {
  if (!is_on_volume(fd)) return REAL(fallocate)(fd, mode, offset, bytes);
  errno = EOPNOTSUPP;
  return -1;
}

ssize_t pwrite(int fd, const void *data, size_t bytes, off_t offset) {
  return fails(fd, "pwritev") ? -1 : REAL(pwrite)(fd, data, bytes, offset);
}

ssize_t pwritev(int fd, const struct iovec *vectors, int count, off_t offset) {
  return fails(fd, "pwritev") ? -1 : REAL(pwritev)(fd, vectors, count, offset);
}

int fdatasync(int fd) {
  return fails(fd, "fdatasync") ? -1 : REAL(fdatasync)(fd);
}

int flock(int fd, int operation) {
  return fails(fd, "flock") ? -1 : REAL(flock)(fd, operation);
}
