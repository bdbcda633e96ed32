package jobspec

import workpb "github.com/millrace/millrace/internal/workv1"

// DefaultSharedCalls is the concurrency of a function whose calls share a process, if the job sets none.
const DefaultSharedCalls = 32

// SharesProcess reports whether a worker runs all calls of a Python function in one process.
func SharesProcess(step *workpb.PythonStep) bool {
	return step.GetAsync() || step.GetOptions().GetThreads()
}

// CallRetries returns how often a failed call is retried, given a job's `retries`. The argument isRun is true if
// the call runs a program.
func CallRetries(retries *uint32, isRun bool) uint32 {
	switch {
	case retries != nil:
		return *retries
	case isRun:
		return 0
	}
	return DefaultRetries
}
