/* /usr/sbin/keepalived: runs keepalive-py inside this program, so that /proc/PID/exe is this file.
 * `start-stop-daemon --exec` finds a daemon by that. Without Python's library it executes the interpreter.
 *
 *     gcc -DPYTHON='"VENV/bin/python"' -o keepalived keepalived.c
 */
#include <dlfcn.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define START "import sys; del sys.argv[0]; from keepalive_py.__main__ import run; run()"

int main(int count, char **words)
{
    char *first[] = {PYTHON, "-P", "-c", START};
    int added = sizeof first / sizeof *first;
    char **all = calloc(added + count + 1, sizeof *all), interpreter[PATH_MAX], library[PATH_MAX + 16];

    if (all && realpath(PYTHON, interpreter)) {
        memcpy(all, first, sizeof first);
        memcpy(all + added, words, count * sizeof *words);
        snprintf(library, sizeof library, "lib%s.so.1.0", strrchr(interpreter, '/') + 1);
        void *python = dlopen(library, RTLD_LAZY | RTLD_GLOBAL);
        int (*run)(int, char **) = python ? dlsym(python, "Py_BytesMain") : NULL;
        if (run)
            return run(added + count, all);
        execv(PYTHON, all);
    }
    perror(PYTHON);
    return 1;
}
