/* Describes itself as the binary REAL does, but fails to start a node. With -DHANGS it hangs instead. */
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int main(int argc, char **argv) {
    if (argc > 1 && (!strcmp(argv[1], "version") || !strcmp(argv[1], "upgrade")))
        execv(REAL, argv);
#ifdef HANGS
    pause();
#endif
    fputs("this build is broken\n", stderr);
    return 1;
}
