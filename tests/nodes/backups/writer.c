// Stores the numbers 1, 2, 3 and so on, each in the place whose name is the number modulo PLACES.
//
// Usage: writer mmap|direct|rename DIRECTORY
//
// A place rests for longer than a snapshot distrusts its times, so a first pass copies it, and the last pass has to
// notice its change. At any instant, the places have the last PLACES numbers.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

enum { PLACES = 500, PAGE = 4096 };
static _Alignas(PAGE) long page[PAGE / sizeof(long)];

static void check(int is_ok) {
    if (!is_ok) {
        perror("writer");
        exit(1);
    }
}

static void write_file(const char *path, int flags, long number) {
    int file = open(path, O_WRONLY | O_CREAT | flags, 0600);
    page[0] = number;
    check(file >= 0 && write(file, page, PAGE) == PAGE && close(file) == 0);
}

int main(int count, char **arguments) {
    check(count == 3 && mkdir(arguments[2], 0700) == 0 && chdir(arguments[2]) == 0);
    volatile long *mapped[PLACES] = {0};
    char path[32], moved[32];

    for (long number = 1;; number++) {
        int place = number % PLACES;
        sprintf(path, "%d", place);
        if (strcmp(arguments[1], "direct") == 0) {
            write_file(path, O_DIRECT, number);
        } else if (strcmp(arguments[1], "rename") == 0) {
            write_file("new", 0, number);
            check(rename("new", path) == 0);
            // The whole directory moves too, which changes none of its files.
            sprintf(path, "../rename%ld", number - 1);
            sprintf(moved, "../rename%ld", number);
            check(rename(path, moved) == 0);
        } else if (mapped[place]) {
            *mapped[place] = number;
        } else {
            write_file(path, 0, number);
            int file = open(path, O_RDWR);
            mapped[place] = mmap(0, PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
            check(mapped[place] != MAP_FAILED && close(file) == 0);
        }

        // The writes through a mapping are quick, because they leave the times alone while the page is dirty.
        if (number > PLACES) {
            usleep(strcmp(arguments[1], "mmap") == 0 ? 200 : 8000);
        }
    }
}
