// A library for LD_PRELOAD that shifts a process's wall clock by the number of seconds in the file TRIREME_CLOCK
// (eight bytes in native order). The file is mapped, so a change takes effect at once and a call costs one load.
// Monotonic clocks stay as they are, as when NTP steps a host's clock.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

// For calls that precede the constructor.
static int by_system_call(clockid_t clock, struct timespec *now) { return syscall(SYS_clock_gettime, clock, now); }

static int (*real)(clockid_t, struct timespec *) = by_system_call;
static const int64_t none = 0;
static const volatile int64_t *offset = &none;

__attribute__((constructor)) static void start(void) {
    real = dlsym(RTLD_NEXT, "clock_gettime");
    const char *name = getenv("TRIREME_CLOCK");
    int file = name ? open(name, O_RDONLY | O_CLOEXEC) : -1;
    if (file >= 0) {
        void *mapped = mmap(NULL, sizeof none, PROT_READ, MAP_SHARED, file, 0);
        offset = mapped == MAP_FAILED ? &none : mapped;
        close(file);
    }
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = real(clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        now->tv_sec += *offset;
    }
    return result;
}

int gettimeofday(struct timeval *restrict out, void *restrict zone) {
    struct timespec now;
    int result = clock_gettime(CLOCK_REALTIME, &now);
    TIMESPEC_TO_TIMEVAL(out, &now);
    return result;
}

// RocksDB computes deadlines from the shifted clock; the kernel compares them with the real one.
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    struct timespec real_deadline = {deadline->tv_sec - *offset, deadline->tv_nsec};
    return pthread_cond_clockwait(condition, mutex, CLOCK_REALTIME, &real_deadline);
}
