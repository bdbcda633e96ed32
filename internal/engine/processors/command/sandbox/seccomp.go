package sandbox

import (
	"encoding/binary"
	"slices"

	"golang.org/x/net/bpf"
)

// keyringSyscalls lists the number of the system call add_key for each architecture, which Linux identifies by an
// AUDIT_ARCH value. The next two system call numbers are request_key and keyctl. 32-bit architectures are listed
// because a 64-bit program can make 32-bit calls too.
var keyringSyscalls = []struct{ arch, addKey uint32 }{
	{0xc000003e, 248}, // x86-64 and x32
	{0x40000003, 286}, // i386
	{0xc00000b7, 217}, // arm64
	{0x40000028, 309}, // arm
}

// buildSeccompFilter returns a seccomp program that applies the given rules, and then disables the kernel's keyrings.
// Neither namespaces nor Landlock isolate keyrings, so without the filter a program could read the worker's Kerberos
// tickets, or the keys of other jobs.
func buildSeccompFilter(rules []bpf.Instruction) ([]byte, error) {
	const (
		numberOffset, archOffset = 0, 4 // in struct seccomp_data
		x32Bit                   = 0x40000000
		allow                    = 0x7fff0000
		notImplemented           = 0x00050000 | 38 // fail with ENOSYS
	)

	program := slices.Clone(rules)
	for _, calls := range keyringSyscalls {
		// Fail the call if the architecture matches and its number is from addKey to addKey+2. Each jump skips to the
		// checks for the next architecture.
		program = append(program,
			bpf.LoadAbsolute{Off: archOffset, Size: 4},
			bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: calls.arch, SkipTrue: 5},
			bpf.LoadAbsolute{Off: numberOffset, Size: 4},
			bpf.ALUOpConstant{Op: bpf.ALUOpAnd, Val: x32Bit - 1},
			bpf.JumpIf{Cond: bpf.JumpLessThan, Val: calls.addKey, SkipTrue: 2},
			bpf.JumpIf{Cond: bpf.JumpGreaterThan, Val: calls.addKey + 2, SkipTrue: 1},
			bpf.RetConstant{Val: notImplemented})
	}

	raw, err := bpf.Assemble(append(program, bpf.RetConstant{Val: allow}))
	if err != nil {
		return nil, err
	}
	return binary.Append(nil, binary.NativeEndian, raw)
}
