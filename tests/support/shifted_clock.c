// Shift the clocks of the processes that preload this library; see shifted_clock.py.
//
// Only Python's own readings and time(), with which TLS libraries check certificates, are shifted.
// Other libraries pass their readings to the kernel as deadlines, and would wait for years.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static const int64_t no_offsets_s[2];
static const volatile int64_t *offsets_s = no_offsets_s;  // of the wall clock, and of the uptime
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static struct dl_find_object python;

__attribute__((constructor)) static void load(void) {
  real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
  void *python_function = dlsym(RTLD_DEFAULT, "Py_Initialize");
  if (python_function) _dl_find_object(python_function, &python);
  int file = open(OFFSETS_PATH, O_RDONLY | O_CLOEXEC);
  if (file < 0) return;
  void *mapped = mmap(0, sizeof no_offsets_s, PROT_READ, MAP_SHARED, file, 0);
  if (mapped != MAP_FAILED) offsets_s = mapped;
  close(file);
}

int clock_gettime(clockid_t clock, struct timespec *result) {
  if (!real_clock_gettime) load();
  int status = real_clock_gettime(clock, result);
  void *caller = __builtin_return_address(0);
  if (!status && caller >= python.dlfo_map_start && caller < python.dlfo_map_end) {
    if (clock == CLOCK_REALTIME) result->tv_sec += offsets_s[0];
    if (clock == CLOCK_BOOTTIME) result->tv_sec += offsets_s[1];
  }
  return status;
}

time_t time(time_t *result) {
  struct timespec now;
  if (!real_clock_gettime) load();
  real_clock_gettime(CLOCK_REALTIME, &now);
  now.tv_sec += offsets_s[0];
  if (result) *result = now.tv_sec;
  return now.tv_sec;
}
