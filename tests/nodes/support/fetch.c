/* Resolves a name with the C library, requests /hostname from the first address, and prints the response. */
#include <netdb.h>
#include <stdio.h>
#include <unistd.h>

int main(int count, char **words) {
    struct addrinfo wanted = {.ai_socktype = SOCK_STREAM}, *found;
    if (count != 2 || getaddrinfo(words[1], "80", &wanted, &found)) return 1;
    int server = socket(found->ai_family, SOCK_STREAM, 0);
    if (connect(server, found->ai_addr, found->ai_addrlen)) return 2;
    dprintf(server, "GET /hostname HTTP/1.0\r\n\r\n");
    for (char byte; read(server, &byte, 1) == 1;) putchar(byte);
}
