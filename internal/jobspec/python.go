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

// maxNamedColumns limits a function's inputs, and the keys of its groups.
const maxNamedColumns = 1000

// KeepsRecords reports whether a function's results only filter its input, or set one column of it.
func KeepsRecords(o *pb.PythonOptions) bool { return o.GetFilter() || o.GetColumn() != "" }

// CallRecords returns the records in a call of a function of batches; 0 for a whole batch. A group is one record.
func CallRecords(o *pb.PythonOptions) uint32 {
	if len(o.GetGroupBy()) > 0 {
		return 1
	}
	return o.GetSize()
}

// pythonModes checks the options that say what a function gets and returns.
func (c *checker) pythonModes(at string, stage *pb.Stage) {
	o, in := stage.GetPythonOptions(), at+".python_options."
	filter, groups := presence{in + "filter", o.GetFilter()}, presence{in + "group_by", len(o.GetGroupBy()) > 0}
	c.exclusive("give each its own stage", filter, presence{in + "column", o.GetColumn() != ""}, groups)
	c.exclusive("each call gets one whole group", groups, presence{in + "size", o.GetSize() > 0})
	c.exclusive("a filter keeps the columns of its input", filter, presence{at + ".columns", stage.GetColumns() != ""})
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
