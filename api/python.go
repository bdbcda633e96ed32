package api

import (
	"cmp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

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
