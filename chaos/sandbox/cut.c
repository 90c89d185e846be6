// Simulates a power cut for store members: cut PID FOLDER [PID FOLDER]…  (PID is 0 if the member is not running)
//
// The processes are stopped before the file systems are shut down, so that writes in progress are neither finished nor
// acknowledged, as in a real power cut. The opposite order would violate durability: an fdatasync that is in progress
// when ext4 is shut down can return success although its data is lost (seen in 1 to 4 of 100 tries, with a program that
// does nothing else).
//
// Data that is not on disk yet is discarded, including the journal. All members lose power as close together as one
// process can manage.
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <unistd.h>

// From linux/ext4.h, which few machines have installed.
#define EXT4_IOC_SHUTDOWN _IOR('X', 125, uint32_t)
#define EXT4_GOING_FLAGS_NOLOGFLUSH 2

enum { MOST = 16 };

static int failed(const char *what) {
    perror(what);
    return 1;
}

// Whether a process has stopped or exited. kill() returns earlier, while the threads may still run.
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

// On any other directory, the shutdown would hit the file system around it, which is the machine's own.
static int is_mount_point(int folder) {
    struct stat own, parent;
    return fstat(folder, &own) == 0 && fstatat(folder, "..", &parent, 0) == 0 && own.st_dev != parent.st_dev;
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
        if (!is_mount_point(folders[i])) {
            fprintf(stderr, "cut: no disk is mounted at %s\n", word[2 + 2 * i]);
            return 1;
        }
    }
    for (int i = 0; i < count; i++) {
        pid_t pid = atoi(word[1 + 2 * i]);
        if (pid > 0 && kill(pid, SIGSTOP) != 0 && errno != ESRCH) {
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
