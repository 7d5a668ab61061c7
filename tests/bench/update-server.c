// Answers each connection to port 80 after 20 ms. It exits at SIGTERM without finishing its requests, so that a signal
// that comes too early shows as a lost request.
#include <netinet/in.h>
#include <signal.h>
#include <unistd.h>

static void stop(int number) {
    (void)number;
    _exit(0);
}

int main(void) {
    signal(SIGTERM, stop);
    signal(SIGPIPE, SIG_IGN);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(80)};
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 128)) return 1;

    for (;;) {
        int client = accept(listener, NULL, NULL);
        usleep(20000);
        send(client, "ok", 2, 0);
        close(client);
    }
}
