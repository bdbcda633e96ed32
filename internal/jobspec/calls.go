package jobspec

import (
	"regexp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// DefaultSharedCalls is the concurrency of a function whose calls share a process, if the job sets none.
const DefaultSharedCalls = 32

// SharesProcess reports whether a worker runs all calls of a Python function in one process. That holds
// with `threads`, and if the module defines the function, or its class's __call__, with `async def`.
func SharesProcess(function string, options *pb.PythonOptions) bool {
	_, name, ok := SplitPython(function)
	if !ok || options.GetThreads() || !strings.Contains(options.GetModule(), "async") {
		return options.GetThreads()
	}
	name = regexp.QuoteMeta(name)
	const body = `(?:[ \t#)].*\n|\r?\n)*` // the lines up to the next definition of the module
	async, _ := regexp.MatchString(`(?m)^async +def +`+name+`\b|^class +`+name+`\b.*\n`+body+`[ \t]+async +def +__call__\b`, options.GetModule())
	return async
}

// CallRetries returns how often a failed call is repeated, for a job's `retries`. IsRun means that it runs a program.
func CallRetries(retries *uint32, isRun bool) uint32 {
	switch {
	case retries != nil:
		return *retries
	case isRun:
		return 0
	}
	return DefaultRetries
}
