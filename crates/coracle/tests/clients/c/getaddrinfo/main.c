// Looks up each argument with the C library's resolver, and prints a line with the results, separated by spaces.
// An argument that is an IP address gets a reverse lookup.

#include <netdb.h>
#include <stdio.h>

static void print_host(const struct addrinfo *address, int flags) {
    char host[NI_MAXHOST];
    int error = getnameinfo(address->ai_addr, address->ai_addrlen, host, sizeof host, NULL, 0, flags);
    if (error) {
        printf(" error=%d", error);
    } else {
        printf(" %s", host);
    }
}

static void look_up(const char *name) {
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = AI_NUMERICHOST};
    struct addrinfo *found;
    if (getaddrinfo(name, NULL, &hints, &found) == 0) {
        print_host(found, NI_NAMEREQD);
        freeaddrinfo(found);
        return;
    }

    hints.ai_flags = AI_CANONNAME;
    int error = getaddrinfo(name, NULL, &hints, &found);
    if (error) {
        printf(" error=%d", error);
        return;
    }
    printf(" canonical=%s", found->ai_canonname);
    for (const struct addrinfo *address = found; address; address = address->ai_next) {
        print_host(address, NI_NUMERICHOST);
    }
    freeaddrinfo(found);
}

int main(int count, char **arguments) {
    for (int index = 1; index < count; index++) {
        look_up(arguments[index]);
        putchar('\n');
    }
    return 0;
}
