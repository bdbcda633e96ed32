//go:build amd64 || arm64

package landlock

import (
	"math"
	"runtime"

	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"
)

// unavailableSyscalls fail with ENOSYS.
var unavailableSyscalls = []uint32{
	// Without an IPC namespace, these would reach the shared memory, semaphores and queues of other jobs.
	unix.SYS_SHMGET, unix.SYS_SHMAT, unix.SYS_SHMCTL,
	unix.SYS_SEMGET, unix.SYS_SEMOP, unix.SYS_SEMTIMEDOP, unix.SYS_SEMCTL,
	unix.SYS_MSGGET, unix.SYS_MSGSND, unix.SYS_MSGRCV, unix.SYS_MSGCTL,
	unix.SYS_MQ_OPEN, unix.SYS_MQ_UNLINK,
	// A filter can't read the flags of clone3. The C library falls back to clone.
	unix.SYS_CLONE3,
}

// restrictedSyscalls fail with EPERM if their first argument has any of the given bits.
var restrictedSyscalls = []struct{ number, bits uint32 }{
	{unix.SYS_CLONE, unix.CLONE_NEWUSER | unix.CLONE_PARENT}, // CLONE_PARENT would give the worker children that it never reaps
	{unix.SYS_UNSHARE, unix.CLONE_NEWUSER},
	{unix.SYS_PRLIMIT64, math.MaxUint32}, // any PID but 0, because a low limit would kill the worker
}

// SeccompRules returns the start of a seccomp filter, which blocks what namespaces would isolate but Landlock doesn't.
// For any other system call, the filter continues after these rules.
func SeccompRules() []bpf.Instruction {
	const (
		numberOffset, archOffset, firstArgumentOffset = 0, 4, 16 // in struct seccomp_data
		x32Bit                                        = 0x40000000
	)
	notImplemented := bpf.RetConstant{Val: unix.SECCOMP_RET_ERRNO | uint32(unix.ENOSYS)}
	nativeArch := map[string]uint32{"amd64": unix.AUDIT_ARCH_X86_64, "arm64": unix.AUDIT_ARCH_AARCH64}[runtime.GOARCH]

	// Refuse all 32-bit calls, because their different numbers would evade the rules.
	rules := []bpf.Instruction{
		bpf.LoadAbsolute{Off: archOffset, Size: 4},
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: nativeArch, SkipTrue: 1},
		notImplemented,
		bpf.LoadAbsolute{Off: numberOffset, Size: 4},
		bpf.JumpIf{Cond: bpf.JumpLessThan, Val: x32Bit, SkipTrue: 1},
		notImplemented,
	}
	for _, number := range unavailableSyscalls {
		rules = append(rules, bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: number, SkipTrue: 1}, notImplemented)
	}
	for _, call := range restrictedSyscalls {
		rules = append(rules,
			bpf.LoadAbsolute{Off: numberOffset, Size: 4},
			bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: call.number, SkipTrue: 3},
			bpf.LoadAbsolute{Off: firstArgumentOffset, Size: 4},
			bpf.JumpIf{Cond: bpf.JumpBitsNotSet, Val: call.bits, SkipTrue: 1},
			bpf.RetConstant{Val: unix.SECCOMP_RET_ERRNO | uint32(unix.EPERM)})
	}
	return rules
}
