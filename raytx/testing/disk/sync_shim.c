/* A preloaded library that delays, records and tracks syncs. sync_shim.py builds and configures it. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static char notes[PATH_MAX / 2], record[PATH_MAX];
static long delay_us;

static const char *setting(const char *name) {
  const char *value = getenv(name);
  return value ? value : "";
}

/* Copy the settings, because Ray and PostgreSQL overwrite the environment with a process title. */
__attribute__((constructor)) static void configure(void) {
  snprintf(notes, sizeof notes, "%s", setting("SYNC_SHIM_NOTES"));
  snprintf(record, sizeof record, "%s", setting("SYNC_SHIM_RECORD"));
  delay_us = atol(setting("SYNC_SHIM_DELAY_US"));
}

static void read_link(const char *link, char target[PATH_MAX]) {
  ssize_t length = readlink(link, target, PATH_MAX - 1);
  target[length > 0 ? length : 0] = 0;
}

static void path_of(int fd, char path[PATH_MAX]) {
  char link[32];
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  read_link(link, path);
}

/* Name the note of one of SQLite's write-ahead logs. Returns 0 for any other file. */
static int note_of(int fd, char note[PATH_MAX]) {
  struct stat status;
  if (!*notes) return 0;
  path_of(fd, note);
  size_t length = strlen(note);
  if (length < 4 || strcmp(note + length - 4, "-wal") || fstat(fd, &status)) return 0;
  snprintf(note, PATH_MAX, "%s/%llu", notes, (unsigned long long)status.st_ino);
  return 1;
}

/* A note is a symbolic link, so it appears atomically. Its target is the lowest offset that has
   been written since the last sync. A kill between unlink and symlink only loses less data. */
static void before_write(int fd, long long offset) {
  char note[PATH_MAX], lowest[PATH_MAX];
  int saved = errno;
  if (note_of(fd, note)) {
    read_link(note, lowest);
    if (!*lowest || offset < atoll(lowest)) {
      snprintf(lowest, sizeof lowest, "%lld", offset);
      unlink(note);
      if (symlink(lowest, note)) perror("sync_shim");
    }
  }
  errno = saved;
}

static void append_record(int fd) {
  char path[PATH_MAX];
  struct timespec now;
  int out = open(record, O_WRONLY | O_APPEND | O_CLOEXEC);
  if (out < 0) return;
  path_of(fd, path);
  clock_gettime(CLOCK_REALTIME, &now);
  dprintf(out, "%lld %s\n", now.tv_sec * 1000LL + now.tv_nsec / 1000000, path);
  close(out);
}

static int run_sync(const char *name, int fd) {
  char note[PATH_MAX];
  struct timespec left = {delay_us / 1000000, delay_us % 1000000 * 1000};
  if (*record) append_record(fd);
  while (delay_us > 0 && nanosleep(&left, &left) && errno == EINTR) {}
  int failed = ((int (*)(int))dlsym(RTLD_NEXT, name))(fd);
  if (!failed && note_of(fd, note)) unlink(note);
  return failed;
}

int fsync(int fd) { return run_sync("fsync", fd); }

int fdatasync(int fd) { return run_sync("fdatasync", fd); }

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
  static ssize_t (*real)(int, const void *, size_t, off64_t);
  if (!real) real = dlsym(RTLD_NEXT, "pwrite64");
  before_write(fd, offset);
  return real(fd, data, size, offset);
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset) {
  return pwrite64(fd, data, size, offset);
}
