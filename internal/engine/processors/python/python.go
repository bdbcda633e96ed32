// Package python calls a Python function for each record or for each batch. It converts records
// to Python values and back, and exceptions to failures or bad records. Package command manages the
// Python processes. They receive the module as text, so Millrace need not be installed in Python.
//
// Results arrive as pickles, which preserve Python's types. They are converted to record batches immediately,
// and each record batch gets the types that hold its own values exactly. If a later step needs a single schema,
// the step UnifySchemas finds one.
//
// # Files
//
//   - call_*.go make the calls and retry them. Start with call_session.go.
//   - deployed*.go keep a function loaded that belongs to the worker instead of a job. Start with deployed.go.
//   - process.go implements the protocol with the runner, the Python program that the .py files form.
//   - columns*.go convert arguments from Arrow to Python, and results*.go convert results back.
//   - pickle*.go encode and decode Python's pickle format.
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
//     of package pyimports. A copy's path is $MILLRACE_MODULE_ROOT followed by the original's path.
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
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/engine/processors/python/pyimports"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// These are the source files of the Python program that calls the user's function.
var (
	//go:embed boot.py
	bootScript string
	//go:embed runner.py
	runnerScript string
	//go:embed results.py
	resultsScript string
	//go:embed calls.py
	callsScript string
	//go:embed versions.py
	versionsScript string
	//go:embed modules.py
	modulesScript string
	//go:embed arguments.py
	argumentsScript string
	//go:embed batches.py
	batchesScript string
	//go:embed modes.py
	modesScript string
	//go:embed splits.py
	splitsScript string
	//go:embed shared.py
	sharedProcessScript string
	//go:embed states.py
	keyStatesScript string
)

// assembleRunnerSource returns the Python program for a step, without the code that starts the program. It includes
// only the parts that the step needs, because every new process has to load the program.
func assembleRunnerSource(step *workpb.PythonStep) string {
	code := runnerScript + resultsScript + versionsScript + callsScript + modulesScript
	code += fmt.Sprintf("HELPERS = on_demand(%q, %q)\n", helperModuleName, argumentsScript)

	if o := step.GetOptions(); jobspec.PassesRecordsThrough(o) || len(o.GetInputs()) > 0 {
		code += modesScript
	}
	if step.GetOptions().GetBatches() {
		code += batchesScript
	}
	if step.GetOptions().GetSplits() {
		code += splitsScript
	}
	if jobspec.HasKeyedState(step.GetOptions()) {
		code += keyStatesScript
	}
	if !jobspec.HasGeneratedModule(step.GetFunction()) {
		code += pyimports.ParserSource
	}
	if jobspec.CallsShareProcess(step) {
		code += sharedProcessScript
	}
	return code
}

// InterpreterCommand returns the program that a step runs, so that it can be checked against --allow-command.
func InterpreterCommand(step *workpb.PythonStep) *workpb.CommandStep {
	return &workpb.CommandStep{
		Argv:    []string{jobspec.PythonInterpreter(step.GetOptions()), "-c", bootScript},
		Options: &pb.CommandOptions{Warm: true, Env: step.GetOptions().GetEnv()},
	}
}

// New returns the step that calls a Python function. The step's processes run in the given sandbox, which may be nil.
func New(step *workpb.PythonStep, sb *sandbox.Isolator) processor.Step {
	start := "main(Serial)"
	switch o := step.GetOptions(); {
	case jobspec.CallsShareProcess(step):
		start = "main(Shared)"
	case jobspec.HasKeyedState(o):
		start = "main(Stateful)"
	case len(o.GetGroupBy()) > 0:
		start = "main(Grouped)"
	case jobspec.PassesRecordsThrough(o) && !o.GetBatches():
		start = "main(Columnar)"
	}
	return newFunctionStep(step, start, sb)
}

// newFunctionStep returns a step whose runner ends with the Python statements in start.
func newFunctionStep(step *workpb.PythonStep, start string, sb *sandbox.Isolator) *functionStep {
	program := InterpreterCommand(step)
	// Set PYTHONSAFEPATH, because newer versions of Python import modules before the runner can clean the import
	// path.
	program.Options.Env = map[string]string{"PYTHONSAFEPATH": "1"}
	// Raise glibc's malloc thresholds. By default, glibc would return the memory of each large array to the
	// kernel, and the next call would pay for the page faults again.
	program.Options.Env["MALLOC_MMAP_THRESHOLD_"] = "33554432"
	program.Options.Env["MALLOC_TRIM_THRESHOLD_"] = "67108864"
	maps.Copy(program.Options.Env, step.GetOptions().GetEnv())
	if step.GetOptions().GetInterpreter() == "" {
		program.Argv[0] = resolveVenvInterpreter(program.Argv[0])
	}

	path, name, _ := jobspec.ParsePythonReference(step.GetFunction())
	f := &functionStep{
		modulePath:        path,
		functionName:      name,
		options:           step.GetOptions(),
		declaredColumns:   step.GetColumns(),
		writesJSONLines:   step.GetJson(),
		isMultiUserWorker: sb != nil,
	}
	f.readsProgramOutput = step.GetAfterProgram()
	f.runnerSource = assembleRunnerSource(step) + start
	f.interpreter = program.Argv[0]
	f.jobOwner = sb.User()
	f.keepsEmptyColumns = step.GetKeepsEmptyColumns()
	f.unusedColumns = step.GetUnused()
	f.isSandboxed = sb.IsSandboxed()

	if requirements := f.options.GetRequirements(); requirements != "" {
		program.Argv = []string{f.interpreter, "-c", requirementsScript}
		f.installSettings = pickleInstallSettings(requirements, sb)
	}
	if f.options.GetFilter() {
		f.declaredColumns = []*workpb.Column{filterResultColumn}
	}

	f.displayName = "the Python function " + name + " of " + filepath.Base(path)
	f.processPool = command.NewPool(program, f.displayName, sb)
	f.timeoutGracePeriod = timeoutGracePeriod
	f.maxBlockBytes = defaultBlockBytes
	f.recordsPerRequest.Store(1)

	f.sharesProcess = jobspec.CallsShareProcess(step)
	if f.sharesProcess {
		f.maxBlockBytes = sharedProcessBlockBytes
		f.sharedProcessLock = make(chan struct{}, 1)
		f.isolatedCallSemaphore = make(chan struct{}, maxIsolatedCalls)
		f.callAdmissionLock = semaphore.NewWeighted(1)
		f.callSemaphore = semaphore.NewWeighted(exclusiveCallWeight)
	}
	return f
}

// Close ends the processes.
func (f *functionStep) Close() error { return f.processPool.Close() }

// resolveVenvInterpreter returns the interpreter of the active virtual environment, if there is one.
func resolveVenvInterpreter(interpreter string) string {
	if active := os.Getenv("VIRTUAL_ENV"); active != "" {
		path := filepath.Join(active, "bin", interpreter)
		if _, err := os.Stat(path); err == nil {
			return path
		}
	}
	return interpreter
}

// functionStep is the step that calls a Python function. It holds the settings and processes that all of the step's
// batches share, while a callSession holds the state of one batch.
type functionStep struct {
	modulePath, functionName string
	displayName              string // the function's name in messages
	isMultiUserWorker        bool   // the worker runs other people's jobs
	isSandboxed              bool   // the processes see only some folders
	options                  *pb.PythonOptions
	declaredColumns          []*workpb.Column // the columns of the results, if the stage declares them
	writesJSONLines          bool             // undeclared results are written as JSON lines
	readsProgramOutput       bool             // see workpb.PythonStep.AfterProgram
	unusedColumns            []string         // the declared columns that no later stage uses

	keepsEmptyColumns bool // see workpb.PythonStep.KeepsEmptyColumns

	deployed *DeployedFunction // nil unless the function belongs to the worker

	installSettings pickle // nil unless the step has requirements

	runnerSource string // the source of the Python program that calls the function
	interpreter  string
	jobOwner     string // the job's owner; empty unless the worker is shared

	processPool            command.Pool
	timeoutGracePeriod     time.Duration // timeoutGracePeriod, except in tests
	maxBlockBytes          int           // the size at which a block of pickled records ends
	recordsPerRequest      atomic.Int64  // how many records go into a request
	lastCallReadContent    atomic.Bool   // the latest call requested the content of its files
	lastFailureLoggedJobID atomic.Value  // the ID of the latest job for which a failed call was logged
	// lastSucceededJobID is the ID of the latest job for which a call has succeeded.
	lastSucceededJobID atomic.Value

	// sharesProcess means that concurrent batches make their calls in one process, as for an async function. The
	// semaphores and channels below are nil otherwise.
	sharesProcess         bool
	sharedProcessLock     chan struct{} // a lock, held while a batch finds or starts the shared process
	isolatedCallSemaphore chan struct{} // semaphore with one item for each call in runIsolatedRequest
	mu                    sync.Mutex
	sharedProcess         *process // the shared process; nil while no batch uses it

	replacementPolicy processReplacementPolicy // guarded by mu
	callAdmissionLock *semaphore.Weighted      // a lock, held while a call is admitted to the shared process
	callSemaphore     *semaphore.Weighted      // held by the calls in the shared process; see exclusiveCallWeight
	processStopMu     sync.Mutex               // held while a replaced process exits, so that its successor waits
}

// returnsTables reports whether the function is one of batches that returns tables. A deployed function returns a value
// for each record instead.
func (f *functionStep) returnsTables() bool { return f.options.GetBatches() && f.deployed == nil }

// takesWholeBatch reports whether the function gets each batch in one call.
func (f *functionStep) takesWholeBatch() bool {
	return f.options.GetBatches() && jobspec.RecordsPerCall(f.options) == 0
}
