// Takes the power from members of a store: cut PID FOLDER [PID FOLDER]…
//
// A processor without power does nothing any more, so the processes are stopped before the file systems are shut
// down: what is still being written then is never finished, and nobody is told that it was. The other way round
// would break a promise that disks keep: an fdatasync that is under way when ext4 is shut down can return success
// although what it wrote is lost (seen in 1 to 4 of 100 tries, with a program that does nothing else).
//
// What is not on a disk yet never will be, not even the journal. Everything goes at once, as far as one process can.
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <unistd.h>

// ext4's own, from linux/ext4.h, which few machines have.
#define EXT4_IOC_SHUTDOWN _IOR('X', 125, uint32_t)
#define EXT4_GOING_FLAGS_NOLOGFLUSH 2

enum { MOST = 16 };

static int failed(const char *what) {
    perror(what);
    return 1;
}

// Whether a process is stopped or gone. kill returns before that, and its threads run on until then.
static int is_stopped(const char *pid) {
    char name[64], state = 'T';
    snprintf(name, sizeof name, "/proc/%s/stat", pid);
    FILE *stat = fopen(name, "r");
    if (!stat) {
        return 1;
    }
    int found = fscanf(stat, "%*d (%*[^)]) %c", &state);
    fclose(stat);
    return found != 1 || state == 'T' || state == 'Z';
}

int main(int words, char **word) {
    int folders[MOST], count = (words - 1) / 2;
    uint32_t how = EXT4_GOING_FLAGS_NOLOGFLUSH;
    if (count < 1 || count > MOST || words != 1 + 2 * count) {
        fprintf(stderr, "cut: up to %d times PID FOLDER\n", MOST);
        return 1;
    }
    for (int i = 0; i < count; i++) {
        folders[i] = open(word[2 + 2 * i], O_RDONLY | O_DIRECTORY);
        if (folders[i] < 0) {
            return failed(word[2 + 2 * i]);
        }
    }
    for (int i = 0; i < count; i++) {
        if (kill(atoi(word[1 + 2 * i]), SIGSTOP) != 0) {
            return failed(word[1 + 2 * i]);
        }
    }
    for (int i = 0; i < count; i++) {
        for (int tries = 0; tries < 50000 && !is_stopped(word[1 + 2 * i]); tries++) {
            usleep(100);
        }
    }
    for (int i = 0; i < count; i++) {
        if (ioctl(folders[i], EXT4_IOC_SHUTDOWN, &how) != 0) {
            return failed(word[2 + 2 * i]);
        }
    }
    return 0;
}
