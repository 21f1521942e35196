// Prints what the container's seccomp filter does with each system call, without making any of the calls.
//
// A child adds a second filter, which hands the call to this process as its tracer. An error from the container's filter
// takes precedence over that. So the tracer sees exactly the allowed calls, and kills the child before they run.
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <sys/wait.h>
#include <unistd.h>

// The last call that Debian 12's libseccomp knows. runc skips the rules for later calls.
enum { NUMBER_MAX = 450 };

static void attempt(unsigned number) {
    struct sock_filter steps[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, number, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_TRACE),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof steps / sizeof *steps, steps};
    if (ptrace(PTRACE_TRACEME, 0, 0, 0) || raise(SIGSTOP) || prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) ||
        prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter)) {
        _exit(255);
    }
    syscall(number, 0, 0, 0, 0, 0, 0);
    _exit(errno);
}

int main(void) {
    for (unsigned number = 0; number <= NUMBER_MAX; number++) {
        // This range has only the calls of uprobes, which no filter sees.
        if (number > 334 && number < 424) continue;

        pid_t child = fork();
        if (child < 0) return 1;
        if (child == 0) attempt(number);

        int status;
        if (waitpid(child, &status, 0) < 0 || ptrace(PTRACE_SETOPTIONS, child, 0, PTRACE_O_TRACESECCOMP) ||
            ptrace(PTRACE_CONT, child, 0, 0) || waitpid(child, &status, 0) < 0) {
            return 1;
        }
        if (WIFSTOPPED(status)) {
            printf("%u allowed\n", number);
            kill(child, SIGKILL);
            waitpid(child, &status, 0);
        } else {
            printf("%u fails with %d\n", number, WEXITSTATUS(status));
        }
    }
    return 0;
}
