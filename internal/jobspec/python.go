package jobspec

import (
	"cmp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// maxCallRecords limits the number of records in one call of a batch function.
const maxCallRecords = 100_000_000

// maxNamedColumns limits a function's inputs, and the keys of its groups.
const maxNamedColumns = 1000

// KeepsRecords reports whether a function's results only filter its input, or set one column of it.
func KeepsRecords(o *pb.PythonOptions) bool { return o.GetFilter() || o.GetColumn() != "" }

// CallRecords returns the number of records in each call of a batch function, or 0 for a whole batch. A group
// counts as one record.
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
	path, name = function[:colon], function[colon+1:]
	return path, name, name != "" && !strings.ContainsAny(name, " /\\()")
}

// IsGenerated reports whether a function's module has no file. As in Python, its name is then in angle
// brackets. The package millrace makes such modules of pickled functions.
func IsGenerated(function string) bool {
	path, _, _ := SplitPython(function)
	return strings.HasPrefix(path, "<") && strings.HasSuffix(path, ">")
}

// Directive returns the value of "# millrace-NAME: VALUE" among the comments that begin a generated module.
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

// ModuleVersion returns a text that changes when a Python stage's code is edited, or "" if that can't be known.
// A generated module's own text won't do, because a pickle differs in each run.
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
