/*
 * The only program in the image of the recorded clusters. It is linked statically with musl, which keeps the archives
 * small. It acts as the command that it is called by:
 *
 *   cat FILE...             prints the files
 *   dd [if=FILE] of=FILE    copies a file or the standard input
 *   serve FILE              answers every HTTP request on port 80 with the file
 *   idle [TEXT]             prints the text, and waits for a signal
 */
#include <fcntl.h>
#include <netinet/in.h>
#include <signal.h>
#include <string.h>
#include <unistd.h>

static int print(int to, const char *text) { return write(to, text, strlen(text)) < 0; }

static int copy(int from, int to) {
    char buffer[4096];
    ssize_t length;
    while ((length = read(from, buffer, sizeof buffer)) > 0) {
        if (write(to, buffer, length) != length) return 1;
    }
    close(from);
    return length < 0;
}

static int cat(char **files) {
    for (; *files; files++) {
        if (copy(open(*files, O_RDONLY), STDOUT_FILENO)) return 1;
    }
    return 0;
}

static int dd(char **operands) {
    int from = STDIN_FILENO;
    int to = STDOUT_FILENO;
    for (; *operands; operands++) {
        if (!strncmp(*operands, "if=", 3)) from = open(*operands + 3, O_RDONLY);
        if (!strncmp(*operands, "of=", 3)) to = open(*operands + 3, O_WRONLY | O_CREAT | O_TRUNC, 0644);
    }
    return copy(from, to);
}

/* Closing a socket that has unread data would reset the connection. */
static void read_request(int client) {
    int newlines = 0;
    char byte;
    while (newlines < 2 && read(client, &byte, 1) == 1) {
        if (byte != '\r') newlines = byte == '\n' ? newlines + 1 : 0;
    }
}

static int serve(const char *file) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(80)};
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 128)) return 1;

    for (;;) {
        int client = accept(listener, NULL, NULL);
        read_request(client);
        print(client, "HTTP/1.0 200 OK\r\n\r\n");
        copy(open(file, O_RDONLY), client);
        close(client);
    }
}

static int idle(const char *text) {
    if (text && (print(STDOUT_FILENO, text) || print(STDOUT_FILENO, "\n"))) return 1;
    for (;;) pause();
}

static void stop(int number) { _exit(0); }

int main(int count, char **words) {
    /* PID 1 of a container ignores signals that have no handler. */
    signal(SIGTERM, stop);
    signal(SIGPIPE, SIG_IGN);

    const char *slash = strrchr(words[0], '/');
    const char *command = slash ? slash + 1 : words[0];
    if (!strcmp(command, "cat")) return cat(words + 1);
    if (!strcmp(command, "dd")) return dd(words + 1);
    if (!strcmp(command, "serve") && count == 2) return serve(words[1]);
    if (!strcmp(command, "idle")) return idle(words[1]);
    return 2;
}
