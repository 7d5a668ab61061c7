// The application of the promise test: `app ROLE`, `app version` or `app leak`.
//
// A task connects to the test, reports what it was given, and stays connected for as long as it runs. The test answers
// with one request per line: `serve`, `write ROW`, `read`, `complete` or `crash`.

#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

static void fail(const char *what) {
    perror(what);
    exit(2);
}

// PID 1 of a container ignores signals that have no handler.
static void stop(int signal) {
    (void)signal;
    _exit(0);
}

static int number_in(const char *path) {
    int number = 0;
    FILE *file = fopen(path, "r");
    if (file) {
        if (fscanf(file, "%d", &number) != 1) number = 0;
        fclose(file);
    }
    return number;
}

static const char *variable(const char *name) {
    const char *value = getenv(name);
    return value ? value : "0";
}

static int connect_to_test(void) {
    struct sockaddr_un address = {.sun_family = AF_UNIX, .sun_path = "/reports.sock"};
    int test = socket(AF_UNIX, SOCK_STREAM, 0);
    if (connect(test, (struct sockaddr *)&address, sizeof address) != 0) fail("connect");
    return test;
}

static int listen_for_http(void) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(80)};
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) != 0 || listen(listener, 64) != 0) fail("listen");
    return listener;
}

static void answer_request(int listener) {
    int client = accept(listener, NULL, NULL);
    struct pollfd waiting = {.fd = client, .events = POLLIN};
    char request[4096];
    if (poll(&waiting, 1, 200) == 1 && read(client, request, sizeof request) > 0) {
        dprintf(client, "HTTP/1.0 200 OK\r\n\r\n%d\n", number_in("/image"));
    }
    close(client);
}

// A row is reported only after it has reached the disk.
static void write_row(const char *path, const char *row) {
    int file = open(path, O_WRONLY | O_CREAT | O_APPEND, 0644);
    int directory = open("/data", O_RDONLY);
    if (dprintf(file, "%s\n", row) < 0 || fsync(file) != 0 || fsync(directory) != 0) fail(path);
    close(file);
    close(directory);
}

static void report_rows(int test, const char *path) {
    FILE *file = fopen(path, "r");
    int row;
    while (file && fscanf(file, "%d", &row) == 1) dprintf(test, "%d ", row);
    dprintf(test, "\n");
    if (file) fclose(file);
}

static void read_request(int test, char *request, size_t size) {
    size_t length = 0;
    while (length < size - 1) {
        if (read(test, request + length, 1) != 1) exit(3);
        if (request[length] == '\n') break;
        length++;
    }
    request[length] = '\0';
}

static void leak(void) {
    for (;;) {
        char *block = malloc(1 << 20);
        if (!block) fail("malloc");
        memset(block, 1, 1 << 20);
    }
}

int main(int count, char **arguments) {
    if (count != 2) return 2;
    if (strcmp(arguments[1], "version") == 0) return printf("%d\n", number_in("/image")) < 0;
    if (strcmp(arguments[1], "leak") == 0) leak();

    signal(SIGTERM, stop);
    signal(SIGPIPE, SIG_IGN);
    char rows[64];
    snprintf(rows, sizeof rows, "/data/rows-%s", variable("SLOT"));

    int test = connect_to_test();
    dprintf(test, "%s %s %s %d %d %s %d\n", arguments[1], variable("NODE"), variable("SLOT"), number_in("/image"),
            number_in("/config"), variable("SETTING"), number_in("/run/secrets/password"));

    struct pollfd sockets[] = {{.fd = test, .events = POLLIN}, {.fd = -1, .events = POLLIN}};
    while (poll(sockets, 2, -1) > 0) {
        if (sockets[1].revents) answer_request(sockets[1].fd);
        if (!sockets[0].revents) continue;

        char request[64];
        read_request(test, request, sizeof request);
        if (strcmp(request, "complete") == 0) return 0;
        if (strcmp(request, "crash") == 0) return 1;
        if (strcmp(request, "serve") == 0) sockets[1].fd = listen_for_http();
        if (strncmp(request, "write ", 6) == 0) write_row(rows, request + 6);
        report_rows(test, rows);
    }
    fail("poll");
}
