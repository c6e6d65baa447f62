/* Writes what a script can see of its start to /run/views/KIND, one "name value" in a line. KIND is the first
 * argument that begins with "kind=". As the interpreter of a #! line, it shows what a shell script would see. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

int main(int count, char **words)
{
    char text[4096], part[128], done[128];
    const char *kind = "";
    int is_open[64];

    for (int number = 0; number < 64; number++)
        is_open[number] = fcntl(number, F_GETFD) >= 0;
    for (int index = count - 1; index > 0; index--)
        if (!strncmp(words[index], "kind=", 5))
            kind = words[index] + 5;
    snprintf(part, sizeof part, "/run/views/.%d", getpid());
    snprintf(done, sizeof done, "/run/views/%s", kind);
    FILE *out = fopen(part, "w"), *status = fopen("/proc/self/status", "r");

    for (int index = 0; index < count; index++)
        fprintf(out, "argument%d %s\n", index, words[index]);
    for (char **variable = environ; *variable; variable++)
        fprintf(out, "$%.*s %s\n", (int)strcspn(*variable, "="), *variable, strchr(*variable, '=') + 1);
    for (int number = 0; number < 64; number++) {
        char path[64];
        snprintf(path, sizeof path, "/proc/self/fd/%d", number);
        if (is_open[number])
            fprintf(out, "descriptor%d %.*s %o\n", number, (int)readlink(path, text, sizeof text), text,
                    fcntl(number, F_GETFL) & (O_ACCMODE | O_NONBLOCK));
    }
    for (int resource = 0; resource < RLIM_NLIMITS; resource++) {
        struct rlimit limit;
        getrlimit(resource, &limit);
        fprintf(out, "soft%d %llu\nhard%d %llu\n", resource, (unsigned long long)limit.rlim_cur, resource,
                (unsigned long long)limit.rlim_max);
    }
    fprintf(out, "file %.*s\n", (int)readlink("/proc/self/exe", text, sizeof text), text);
    fprintf(out, "directory %s\n", getcwd(text, sizeof text));
    fprintf(out, "nice %d\npolicy %d\n", getpriority(PRIO_PROCESS, 0), sched_getscheduler(0));
    fprintf(out, "leads_group %d\nleads_session %d\n", getpgid(0) == getpid(), getsid(0) == getpid());
    const char *fields = " Umask: Uid: Gid: Groups: SigBlk: SigIgn: CapPrm: CapEff: NoNewPrivs: Cpus_allowed: ";
    while (fgets(text, sizeof text, status)) {
        char name[64] = " ";
        sscanf(text, "%62s", name + 1);
        if (strstr(fields, name))
            fprintf(out, "%s %s", name + 1, text + strlen(name));
    }
    fclose(out);
    return rename(part, done) != 0;
}
