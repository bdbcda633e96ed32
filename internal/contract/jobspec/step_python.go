package jobspec

import (
	"cmp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// maxCallRecords limits the number of records in one call of a batch function.
const maxCallRecords = 100_000_000

// maxNamedColumns limits how many columns a Python stage may list in `inputs` or in `group_by`.
const maxNamedColumns = 1000

// KeepsRecords reports whether a function's input records are passed on. That is the case if the function only
// filters them or sets one column.
func KeepsRecords(o *pb.PythonOptions) bool { return o.GetFilter() || o.GetColumn() != "" }

// CallRecords returns how many records a batch function gets per call, or 0 if it gets a whole batch. With
// group_by it returns 1, which stands for one group.
func CallRecords(o *pb.PythonOptions) uint32 {
	if len(o.GetGroupBy()) > 0 {
		return 1
	}
	return o.GetSize()
}

// pythonModes checks the options that say what a function gets and returns.
func (c *checker) pythonModes(at string, stage *pb.Stage) {
	o := stage.GetPythonOptions()
	in := at + ".python_options."
	filter := presence{in + "filter", o.GetFilter()}
	groups := presence{in + "group_by", len(o.GetGroupBy()) > 0}
	c.exclusive("give each its own stage", filter, presence{in + "column", o.GetColumn() != ""}, groups)
	c.exclusive("a function of splits gets one split, and gives its records", presence{in + "splits", o.GetSplits()},
		presence{in + "batches, inputs, column or filter", o.GetBatches() || len(o.GetInputs()) > 0 || KeepsRecords(o)})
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
	path = function[:colon]
	name = function[colon+1:]
	return path, name, name != "" && !strings.ContainsAny(name, " /\\()")
}

// IsGenerated reports whether a function's module is generated and has no file. As is usual in Python, such a
// module's name is in angle brackets. The Python package millrace generates these modules from pickled functions.
func IsGenerated(function string) bool {
	path, _, _ := SplitPython(function)
	return strings.HasPrefix(path, "<") && strings.HasSuffix(path, ">")
}

// Directive looks for a comment "# millrace-NAME: VALUE" at the top of a stage's generated module, and returns the
// VALUE for the given name.
func Directive(stage *pb.Stage, name string) string {
	for line := range strings.Lines(stage.GetPythonOptions().GetModule()) {
		if !IsGenerated(stage.GetPython()) || !strings.HasPrefix(line, "#") {
			break
		}
		if value, ok := strings.CutPrefix(line, "# millrace-"+name+":"); ok {
			return strings.TrimSpace(value)
		}
	}
	return ""
}

// ModuleVersion returns a string that changes when a Python stage's code is edited, or "" if edits can't be
// detected. For a generated module it uses the "version" directive, because the module's text contains a pickle
// that differs in each run.
func ModuleVersion(stage *pb.Stage) string {
	if IsGenerated(stage.GetPython()) {
		return Directive(stage, "version")
	}
	return stage.GetPythonOptions().GetModule()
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
