package jobspec

import (
	"cmp"
	"path/filepath"
	"regexp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// maxCallRecords is the largest size of a batch function's calls.
const maxCallRecords = 100_000_000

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

// PythonPackage finds a folder above a module that the module's text imports as a package, as
// pkg/job.py does with `import pkg.util`. It returns that folder's parent and name, or empty strings.
func PythonPackage(path, text string) (root, name string) {
	for folder := filepath.Dir(path); folder != filepath.Dir(folder); folder = filepath.Dir(folder) {
		name := filepath.Base(folder)
		if !strings.Contains(text, name) {
			continue
		}
		if imports, _ := regexp.MatchString(`(?m)^[ \t]*(?:from|import(?: .*,)?) +`+regexp.QuoteMeta(name)+`\b`, text); imports {
			return filepath.Dir(folder), name
		}
	}
	return "", ""
}

// PythonInterpreter returns the interpreter for a Python stage.
func PythonInterpreter(options *pb.PythonOptions) string {
	return cmp.Or(options.GetInterpreter(), "python3")
}

// PythonProcessor returns the processor that a worker needs for a Python stage.
func PythonProcessor(options *pb.PythonOptions) string {
	if name := options.GetEnvironment(); name != "" {
		return "python:" + name
	}
	return "command:" + PythonInterpreter(options)
}
