/* Describes itself and reads settings as the binary REAL does, but fails to start a node. With -DHANGS it hangs instead,
 * with -DSTRICT it fails on the settings, and with -DLEAVES it first runs that script. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int main(int argc, char **argv) {
    if (argc > 1 && !strcmp(argv[1], "version"))
        execv(REAL, argv);
#ifndef STRICT
    if (!strcmp(argv[argc - 1], "--dry-run"))
        execv(REAL, argv);
#endif
#ifdef LEAVES
    if (system(LEAVES))
        return 2;
#endif
#ifdef HANGS
    pause();
#endif
    fputs("this build is broken\n", stderr);
    return 1;
}
