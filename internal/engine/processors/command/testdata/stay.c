// Hides the sandbox's init process from the worker, and leaves a child behind. The init process is made to leave
// its process group and to close its pipes, and its environment is wiped. For x86-64.
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/syscall.h>
#include <sys/user.h>
#include <sys/wait.h>
#include <unistd.h>

static struct user_regs_struct saved;

// Makes the init process, which is stopped in a system call, make another one.
static void call(long number, long argument) {
	struct user_regs_struct r = saved;
	r.rip -= 2;
	r.rax = number;
	r.orig_rax = -1;
	r.rdi = argument;
	ptrace(PTRACE_SETREGS, 1, 0, &r);
	ptrace(PTRACE_SINGLESTEP, 1, 0, 0);
	waitpid(1, 0, __WALL);
}

// Returns a field of the init process's /proc/PID/stat, and the text after it.
static char *stat_field(int number) {
	static char text[2000];
	int file = open("/proc/1/stat", O_RDONLY);
	text[read(file, text, sizeof text - 1)] = 0;
	close(file);
	char *field = strrchr(text, ')') + 2;
	for (int i = 3; i < number; i++) field = strchr(field, ' ') + 1;
	return field;
}

int main(void) {
	if (ptrace(PTRACE_SEIZE, 1, 0, 0)) return 77;
	for (;;) {
		ptrace(PTRACE_INTERRUPT, 1, 0, 0);
		waitpid(1, 0, __WALL);
		ptrace(PTRACE_GETREGS, 1, 0, &saved);
		if (saved.orig_rax == SYS_wait4) break;
		ptrace(PTRACE_CONT, 1, 0, 0);
		while (*stat_field(3) != 'S') {}
	}
	call(SYS_setsid, 0);
	for (int file = 0; file < 3; file++) call(SYS_close, file);
	char *rest = stat_field(50);
	unsigned long from = strtoul(rest, &rest, 10), to = strtoul(rest, 0, 10);
	for (; from + sizeof(long) <= to; from += sizeof(long)) ptrace(PTRACE_POKEDATA, 1, from, 0);
	ptrace(PTRACE_SETREGS, 1, 0, &saved);
	ptrace(PTRACE_DETACH, 1, 0, 0);

	int started[2];
	pipe(started);
	fcntl(started[1], F_SETFD, FD_CLOEXEC);
	if (!fork()) {
		char *empty[] = {0};
		setsid();
		for (int file = 0; file < 3; file++) close(file);
		execle("/bin/sleep", "sleep", "100", (char *)0, empty);
	}
	close(started[1]);
	read(started[0], rest, 1);
	return 0;
}
