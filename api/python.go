package api

import (
	"cmp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// maxCallRecords is the largest size of a batch function's calls.
const maxCallRecords = 100_000_000

// python checks the options that only a batch function has.
func (c *checker) python(at string, options *pb.PythonOptions) {
	const problem, meant = "applies only to a function of batches", "add --python-batches, or `batches: true`"
	if options.GetSize() > 0 && !options.GetBatches() {
		c.add(at+".size", problem, meant)
	}
	if options.GetFormat() != pb.PythonFormat_PYTHON_FORMAT_UNSPECIFIED && !options.GetBatches() {
		c.add(at+".format", problem, meant)
	}
}

// SplitPython parses FILE.py:FUNCTION, and reports whether the syntax is valid. The function
// may be an attribute, as in Cleaner.parse.
func SplitPython(function string) (path, name string, ok bool) {
	colon := strings.LastIndexByte(function, ':')
	if colon <= 0 {
		return function, "", false
	}
	path, name = function[:colon], function[colon+1:]
	return path, name, name != "" && !strings.ContainsAny(name, " /\\()")
}

// PythonInterpreter returns the interpreter for a Python stage.
func PythonInterpreter(options *pb.PythonOptions) string {
	return cmp.Or(options.GetInterpreter(), "python3")
}
