// A build of shoal that passes all checks, but whose daemon exits at once. With -DHANG, it hangs instead.
// With -DLATER, it is a release that runs only next to a format that does not exist yet.
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int main(int count, char **words) {
    const char *last = words[count - 1];
    if (strcmp(last, "--version") == 0 || strcmp(last, "--help") == 0) {
        puts("shoal 9.9.9");
        return 0;
    }
    if (strcmp(last, "host-files") == 0) {
        return 0;
    }
#ifdef LATER
    if (strstr(last, "PreviousFormat") != NULL) {
        puts("99 9.8.0");
        return 0;
    }
#endif
#ifdef HANG
    if (strcmp(last, "--engine") == 0) {
        signal(SIGUSR2, SIG_IGN);
        pause();
    }
#endif
    return 1;
}
