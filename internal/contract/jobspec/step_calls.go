package jobspec

import workpb "github.com/millrace/millrace/internal/gen/workv1"

// DefaultAsyncConcurrency is the default number of concurrent calls for a function whose calls share one process.
const DefaultAsyncConcurrency = 32

// CallsShareProcess reports whether a worker runs all calls of a Python function in one process.
func CallsShareProcess(step *workpb.PythonStep) bool {
	return step.GetAsync() || step.GetOptions().GetThreads()
}

// CallRetries returns how many times a failed call is retried, given a job's `retries` setting. The argument
// isInvocation is true if the call runs a program.
func CallRetries(retries *uint32, isInvocation bool) uint32 {
	switch {
	case retries != nil:
		return *retries
	case isInvocation:
		return 0
	}
	return DefaultRetries
}
