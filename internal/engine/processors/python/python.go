// Package python calls a Python function for each record or for each batch. It converts records
// to Python values and back, and exceptions to failures or bad records. Package command manages the
// Python processes. They receive the module as text, so Millrace need not be installed in Python.
//
// Results arrive as pickles, which preserve Python's types. They are converted to record batches immediately,
// and each record batch gets the types that hold its own values exactly. If a later step needs a single schema,
// the step Unite finds one.
//
// # Hooks of the Python package
//
// The package millrace generates modules, whose names are in angle brackets, as in "<script>:parse". They use
// these private hooks:
//
//   - __millrace_codec__ exchanges values that are not records, with one result for each call. Its method
//     bind(function, records) returns the function to call, and an argument for each record. encode(result) returns
//     str or bytes; it may be skipped for an int, a float, a bool and None. join(results) returns one record for the
//     encoded results of consecutive calls. An exception whose class is named Unwritable fails the job at once.
//   - __millrace_read__(function, record, columns) makes the call for a split.
//   - The comment "# millrace-version: TEXT" makes a retry compare TEXT instead of the module's source.
//   - The comment "# millrace-attach: PATH" sends a file to a cluster or to ssh hosts, into a folder of sys.path.
//   - The comment "# millrace-modules: JSON" names the user's modules and packages, whose files are sent by the rules
//     of package outline. A copy's path is $MILLRACE_MODULE_ROOT followed by the original's path.
package python

import (
	_ "embed"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/command/box"
	"github.com/millrace/millrace/internal/engine/processors/python/outline"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// These are the source files of the Python program that calls the user's function.
var (
	//go:embed boot.py
	bootCode string
	//go:embed runner.py
	startCode string
	//go:embed results.py
	resultsCode string
	//go:embed calls.py
	callsCode string
	//go:embed versions.py
	versionsCode string
	//go:embed modules.py
	modulesCode string
	//go:embed arguments.py
	argumentsCode string
	//go:embed batches.py
	batchesCode string
	//go:embed modes.py
	modesCode string
	//go:embed splits.py
	splitsCode string
	//go:embed shared.py
	sharedCode string
	//go:embed states.py
	statesCode string
)

// definitions returns the Python program for a step, without the code that starts the program. It includes only
// the parts that the step needs, because every new process has to load the program.
func definitions(step *workpb.PythonStep) string {
	code := startCode + resultsCode + versionsCode + callsCode + modulesCode + fmt.Sprintf("HELPERS = on_demand(%q, %q)\n", helpers, argumentsCode)
	if o := step.GetOptions(); jobspec.KeepsRecords(o) || len(o.GetInputs()) > 0 {
		code += modesCode
	}
	if step.GetOptions().GetBatches() {
		code += batchesCode
	}
	if step.GetOptions().GetSplits() {
		code += splitsCode
	}
	if jobspec.HasState(step.GetOptions()) {
		code += statesCode
	}
	if !jobspec.IsGenerated(step.GetFunction()) {
		code += outline.Code
	}
	if jobspec.SharesProcess(step) {
		code += sharedCode
	}
	return code
}

// Command returns the program that a step runs, so that it can be checked against --allow-command.
func Command(step *workpb.PythonStep) *workpb.CommandStep {
	return &workpb.CommandStep{
		Argv:    []string{jobspec.PythonInterpreter(step.GetOptions()), "-c", bootCode},
		Options: &pb.CommandOptions{Warm: true, Env: step.GetOptions().GetEnv()},
	}
}

// New returns the step that calls a Python function. The step's processes run in the given box.
func New(step *workpb.PythonStep, in *box.Box) processor.Step {
	start := "main(Serial)"
	if jobspec.SharesProcess(step) {
		start = "main(Shared)"
	} else if jobspec.HasState(step.GetOptions()) {
		start = "main(Stateful)"
	}
	return newFunction(step, start, in)
}

// newFunction returns a step whose runner ends with the Python statements in start.
func newFunction(step *workpb.PythonStep, start string, in *box.Box) *function {
	program := Command(step)
	// Set PYTHONSAFEPATH, because newer versions of Python import modules before the runner can clean the import
	// path.
	program.Options.Env = map[string]string{"PYTHONSAFEPATH": "1"}
	// Raise glibc's malloc thresholds. By default, glibc would return the memory of each large array to the
	// kernel, and the next call would pay for the page faults again.
	program.Options.Env["MALLOC_MMAP_THRESHOLD_"] = "33554432"
	program.Options.Env["MALLOC_TRIM_THRESHOLD_"] = "67108864"
	maps.Copy(program.Options.Env, step.GetOptions().GetEnv())
	if step.GetOptions().GetInterpreter() == "" {
		program.Argv[0] = activated(program.Argv[0])
	}
	path, name, _ := jobspec.SplitPython(step.GetFunction())
	f := &function{
		path:    path,
		name:    name,
		options: step.GetOptions(),
		columns: step.GetColumns(),
		asJSON:  step.GetJson(),
		shared:  in != nil,
	}
	f.afterProgram = step.GetAfterProgram()
	f.runner = definitions(step) + start
	f.interpreter = program.Argv[0]
	f.user = in.User()
	f.keepsEmptyColumns = step.GetKeepsEmptyColumns()
	f.unused = step.GetUnused()
	f.sandboxed = in.Sandboxed()
	if requirements := f.options.GetRequirements(); requirements != "" {
		program.Argv = []string{f.interpreter, "-c", requirementsCode}
		f.installSettings = installSettings(requirements, in)
	}
	if f.options.GetFilter() {
		f.columns = []*workpb.Column{verdict}
	}
	f.called = "the Python function " + name + " of " + filepath.Base(path)
	f.pool = command.NewPool(program, f.called, in)
	f.grace = timeoutGrace
	f.blockBytes = blockBytes
	f.pace.Store(1)
	f.sharesProcess = jobspec.SharesProcess(step)
	if f.sharesProcess {
		f.blockBytes = sharedBlockBytes
		f.joining = make(chan struct{}, 1)
		f.aloneSlots = make(chan struct{}, mostAlone)
		f.admitting = semaphore.NewWeighted(1)
		f.gate = semaphore.NewWeighted(wholeGate)
	}
	return f
}

// Close ends the processes.
func (f *function) Close() error { return f.pool.Close() }

// activated returns the interpreter of the active virtual environment, if there is one.
func activated(interpreter string) string {
	if active := os.Getenv("VIRTUAL_ENV"); active != "" {
		path := filepath.Join(active, "bin", interpreter)
		if _, err := os.Stat(path); err == nil {
			return path
		}
	}
	return interpreter
}

// function is the step that calls a function.
type function struct {
	path, name   string
	called       string // the function's name in messages
	shared       bool   // the worker runs other people's jobs
	sandboxed    bool   // the processes see only some folders
	options      *pb.PythonOptions
	columns      []*workpb.Column // the columns of the results, if the stage declares them
	asJSON       bool             // undeclared results are written as JSON lines
	afterProgram bool             // see workpb.PythonStep.AfterProgram
	unused       []string         // the declared columns that no later stage uses

	keepsEmptyColumns bool // see workpb.PythonStep.KeepsEmptyColumns

	installSettings pickle // nil unless the step has requirements

	runner      string // the source of the Python program that calls the function
	interpreter string
	user        string // the job's owner; empty unless the worker is shared

	pool       command.Pool
	grace      time.Duration // timeoutGrace, except in tests
	blockBytes int           // the size at which a block of pickled records ends
	pace       atomic.Int64  // how many records go into a request
	askedLast  atomic.Bool   // the latest call asked for the content of its files
	loggedFor  atomic.Value  // the ID of the latest job for which a failed call was logged
	// succeededFor is the ID of the latest job for which a call has succeeded.
	succeededFor atomic.Value

	sharesProcess bool
	joining       chan struct{} // a lock, held while a batch finds or starts the shared process
	aloneSlots    chan struct{} // semaphore with one item for each call in requestAlone
	mu            sync.Mutex
	common        *process // the shared process; nil while no batch uses it

	policy    replacementPolicy   // guarded by mu
	admitting *semaphore.Weighted // a lock, held while a call is admitted to the shared process
	gate      *semaphore.Weighted // held by the calls in the shared process; see wholeGate
	stopping  sync.Mutex          // held while a replaced process exits, so that its successor waits
}

// takesWholeBatch reports whether the function gets each batch in one call.
func (f *function) takesWholeBatch() bool {
	return f.options.GetBatches() && jobspec.CallRecords(f.options) == 0
}
