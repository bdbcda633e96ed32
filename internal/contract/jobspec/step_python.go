package jobspec

import (
	"cmp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// maxRecordsPerCall limits the number of records in one call of a batch function.
const maxRecordsPerCall = 100_000_000

// maxPythonOptionColumns limits how many columns a Python stage may list in `inputs`, `group_by` or `state_by`.
const maxPythonOptionColumns = 1000

// PassesRecordsThrough reports whether a function's input records are passed on. That is the case if the function only
// filters them or sets one column.
func PassesRecordsThrough(o *pb.PythonOptions) bool { return o.GetFilter() || o.GetColumn() != "" }

// HasKeyedState reports whether a function keeps a state for each key.
func HasKeyedState(o *pb.PythonOptions) bool { return len(o.GetStateBy()) > 0 }

// RecordsPerCall returns how many records a batch function gets per call, or 0 if it gets a whole batch. With
// group_by it returns 1, which stands for one group.
func RecordsPerCall(o *pb.PythonOptions) uint32 {
	if len(o.GetGroupBy()) > 0 {
		return 1
	}
	return o.GetSize()
}

// checkPythonCallModes checks the options that say what a function gets and returns.
func (c *specChecker) checkPythonCallModes(at string, stage *pb.Stage) {
	o := stage.GetPythonOptions()
	in := at + ".python_options."
	filter := fieldPresence{in + "filter", o.GetFilter()}
	groups := fieldPresence{in + "group_by", len(o.GetGroupBy()) > 0}

	c.checkMutuallyExclusive("give each its own stage", filter, fieldPresence{in + "column", o.GetColumn() != ""}, groups)
	c.checkMutuallyExclusive("a function of splits receives one split, and returns its records", fieldPresence{in + "splits", o.GetSplits()},
		fieldPresence{in + "batches, inputs, column or filter", o.GetBatches() || len(o.GetInputs()) > 0 || PassesRecordsThrough(o)})
	c.checkMutuallyExclusive("each call gets one whole group", groups, fieldPresence{in + "size", o.GetSize() > 0})
	c.checkMutuallyExclusive("a filter keeps the columns of its input", filter, fieldPresence{at + ".columns", stage.GetColumns() != ""})
}

// checkStatefulPython refuses the options with which a key's records would not reach its state one by one, in their
// order. The argument earlier has the stages before this one.
func (c *specChecker) checkStatefulPython(spec *pb.JobSpec, stage stageWithPath, earlier []stageWithPath) {
	o := stage.GetPythonOptions()
	in := stage.path + ".python_options."
	state := fieldPresence{in + "state_by", HasKeyedState(o)}

	if o.GetStateTtl() != nil && !state.isSet {
		c.addError(in+"state_ttl", "is given without a state", "name the key's columns with state_by (--state-by)")
	}
	if slices.Contains(o.GetStateBy(), "") {
		c.addError(state.path, "has an empty name", "list the columns of the key")
	}

	c.checkMutuallyExclusive("a function with state gets one record at a time", state, fieldPresence{in + "batches", o.GetBatches()})
	c.checkMutuallyExclusive("the calls for a key must not overlap", state, fieldPresence{in + "threads", o.GetThreads()})
	c.checkMutuallyExclusive("a function with state gets whole records, and returns its own", state,
		fieldPresence{in + "inputs, column, filter or splits", len(o.GetInputs()) > 0 || PassesRecordsThrough(o) || o.GetSplits()})
	c.checkMutuallyExclusive("a key's results depend on the order of its records", state,
		fieldPresence{"sink.unordered", spec.GetSink().GetUnordered()})
	c.checkMutuallyExclusive("only a stream keeps the states from one run to the next", state,
		fieldPresence{"incremental", spec.GetIncremental()})
	c.checkMutuallyExclusive("a key's records may be in several files", state,
		fieldPresence{"sink.files.name", spec.GetSink().GetFiles().GetName() != ""})

	for _, other := range earlier {
		c.checkMutuallyExclusive("a stream has one function with state; let a second stream read its output",
			fieldPresence{other.path + ".python_options.state_by",
				HasKeyedState(other.GetPythonOptions()) && spec.GetFollow() != nil}, state)
	}
}

// ParsePythonReference parses FILE.py:FUNCTION, and reports whether the syntax is valid. The function
// may be an attribute, as in Cleaner.parse.
func ParsePythonReference(function string) (path, name string, ok bool) {
	colon := strings.LastIndexByte(function, ':')
	if colon <= 0 {
		return function, "", false
	}
	path = function[:colon]
	name = function[colon+1:]
	return path, name, name != "" && !strings.ContainsAny(name, " /\\()")
}

// IsDeployedFunction reports whether the function of a workpb.PythonStep is one that workers load with --function. Such
// a step has only the function's name, instead of FILE.py:FUNCTION.
func IsDeployedFunction(function string) bool {
	return function != "" && !strings.Contains(function, ":")
}

// HasGeneratedModule reports whether a function's module is generated and has no file. As is usual in Python, such a
// module's name is in angle brackets. The Python package millrace generates these modules from pickled functions.
func HasGeneratedModule(function string) bool {
	path, _, _ := ParsePythonReference(function)
	return strings.HasPrefix(path, "<") && strings.HasSuffix(path, ">")
}

// ModuleDirectiveValue returns the VALUE of a comment "# millrace-NAME: VALUE" at the top of a stage's generated
// module, or "" if there is none.
func ModuleDirectiveValue(stage *pb.Stage, name string) string {
	for line := range strings.Lines(stage.GetPythonOptions().GetModule()) {
		if !HasGeneratedModule(stage.GetPython()) || !strings.HasPrefix(line, "#") {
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
	if HasGeneratedModule(stage.GetPython()) {
		return ModuleDirectiveValue(stage, "version")
	}
	return stage.GetPythonOptions().GetModule()
}

// PythonInterpreter returns the interpreter for a Python stage.
func PythonInterpreter(options *pb.PythonOptions) string {
	return cmp.Or(options.GetInterpreter(), "python3")
}

// PythonProcessor returns the name of the processor that a worker must advertise to run a Python stage.
func PythonProcessor(options *pb.PythonOptions) string {
	if name := options.GetEnvironment(); name != "" {
		return "python:" + name
	}
	return "command:" + PythonInterpreter(options)
}
