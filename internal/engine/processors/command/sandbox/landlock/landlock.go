// Package landlock confines a program with Landlock and seccomp, which need neither privileges nor namespaces. It
// leaves the choice of paths to package sandbox.
//
// A Landlock restriction is permanent, and a process may inspect every thread that is in its domain or in a domain
// nested in it. No thread of the worker is therefore ever restricted. A program starts in these steps:
//
//  1. The worker builds a ruleset, which is only a file descriptor, and starts its own binary as the launcher.
//  2. The launcher enters an outer domain, which only keeps signals inside, and starts the guard there.
//  3. The launcher enters an inner domain with the worker's ruleset, and replaces itself with the program.
//
// The guard takes the place of a PID namespace. It waits until the worker closes a pipe or dies, and then kills every
// process that it may signal. These are exactly the program and its descendants, however they have detached
// themselves. The program can't signal or trace the guard, which is outside its domain. Kernels that can't restrict
// signals have no guard.
package landlock

// LauncherName is the argv[0] that makes a binary which links this package act as the launcher. The other arguments are
// the program's working directory, its path and its arguments.
const LauncherName = "millrace-sandbox"

// The launcher inherits these descriptors.
const (
	envFD      = 3 + iota // the program's environment, in which a NUL byte ends each entry
	filterFD              // the seccomp filter
	guardPIDFD            // the launcher writes {"child-pid": PID} here, as bubblewrap does
	lifelineFD            // the guard kills the program when this pipe is closed
	rulesetFD             // the result of NewRuleset
)

// These versions of Landlock's ABI added features that the sandbox depends on.
const (
	// MinVersion (Linux 6.2) is the first version that can stop a program from truncating any file of its user.
	MinVersion = 3
	// ScopesVersion (Linux 6.12) can restrict signals and abstract Unix sockets.
	ScopesVersion = 6
	// SocketFilesVersion can restrict connections to the Unix sockets that have a path.
	SocketFilesVersion = 9
)

// Access is what a program may do with a file, or with everything below a folder.
type Access int

// The kinds of access.
const (
	List         Access = iota // list folders
	Read                       // also read and execute files
	ReadIfPublic               // read and execute a regular file, provided that every user may read it
	Overwrite                  // only write to existing files
	ReadWrite                  // do anything, except create devices
)

// Grant gives a program access to a path.
type Grant struct {
	Path   string
	Access Access
}
