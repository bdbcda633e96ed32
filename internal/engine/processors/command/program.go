package command

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file runs a program once per batch, with the batch on its standard input. runBatch starts the process,
// feedAndAwait moves the data until the process has ended, and checkExitStatus converts the exit status to a failure.
// The other kinds of step (per_item.go, warm.go) embed program, and share its code for starting and diagnosing
// processes.

// program runs one process for each batch.
type program struct {
	step                *workpb.CommandStep
	isolator            *sandbox.Isolator
	secrets             redact.Secrets // inherited credentials to mask in the output; only this worker knows them
	displayName         string         // the name in messages, such as: the command "wc -w"
	argv                []string
	lookupExecutable    func() (string, error) // the path of its executable, looked up once
	baseEnv             func() []string        // the part of the environment that all batches share
	orphanKillerOnce    sync.Once              // ensures that acquireOrphanKiller is called only once
	releaseOrphanKiller func()                 // nil until the first process starts

	usesSharedCursor bool // each process gets a cursor file; set for a Pool
}

func newProgram(step *workpb.CommandStep, isolator *sandbox.Isolator) *program {
	p := newUnstartableProgram(step)
	p.isolator = isolator
	p.secrets = redact.SecretsFromEnv(isolator.Environ())
	p.lookupExecutable = sync.OnceValues(func() (string, error) { return findExecutable(p.argv) })
	p.baseEnv = sync.OnceValue(func() []string { return buildBaseEnv(isolator, step.GetOptions().GetEnv()) })
	return p
}

// newUnstartableProgram returns a program with only its arguments and its name set. It can't be started.
func newUnstartableProgram(step *workpb.CommandStep) *program {
	p := &program{step: step, argv: resolveArgv(step)}
	line := strings.Join(p.argv, " ")
	if jobspec.RunsInShell(step.GetOptions()) && len(p.argv) > 0 {
		line = p.argv[len(p.argv)-1]
	}
	p.displayName = note.FailedCommandPrefix + strconv.Quote(truncateForMessage(line))
	return p
}

// resolveArgv returns a step's program and arguments. With a shell, the step's last argument is the script.
func resolveArgv(step *workpb.CommandStep) []string {
	argv := step.GetArgv()
	if jobspec.RunsInShell(step.GetOptions()) && len(argv) > 0 {
		argv, _ = jobspec.CommandArgv(argv[len(argv)-1], step.GetOptions())
	}
	return argv
}

func truncateForMessage(text string) string {
	const maxBytes = 100
	if len(text) <= maxBytes {
		return text
	}
	return strings.ToValidUTF8(text[:maxBytes], "") + "…"
}

// Run runs the program over one batch. It returns after the program and its children have ended.
func (p *program) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if p.step.GetReadsStdin() {
		return p.runStdinWithPlaceholders(ctx, a, in, out)
	}
	return p.runBatch(ctx, a, in, out, launchSpec{argv: p.argv})
}

func (p *program) runBatch(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output, launch launchSpec) error {
	if err := waitForRateLimit(ctx, a); err != nil {
		return err
	}
	input, err := p.openInput(ctx, a, in)
	defer input.close()
	if err != nil {
		return err
	}

	launch.stdin = input.directStdinFile
	launch.envMarker = newEnvMarker()
	proc, err := p.startProcess(a, in, launch)
	if err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, proc.kill)
	defer stop()

	text := p.newTextWriter(fileTags(in), newInputRecordMatcher(ctx, in), out)
	return p.feedAndAwait(ctx, proc, input, redirectedTextOutput{out, text})
}

// waitForRateLimit waits until the job's rate allows one more invocation.
func waitForRateLimit(ctx context.Context, a *processor.Attempt) error {
	if a.WaitForRateLimit == nil || ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return a.WaitForRateLimit(ctx)
}

// feedAndAwait feeds the input to a process, copies its output to out, and waits for it to end.
func (p *program) feedAndAwait(ctx context.Context, proc *process, input *stdinFeeder, out processor.Output) error {
	fed := make(chan error, 1)
	go func() { fed <- proc.feedStdin(input) }()
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		p.awaitInvocation(proc)
		p.killDetachedChildren(proc.stderrMonitor.currentAttempt(), proc.envMarker, proc.pid)
		input.stopFeeding()
	}()

	outErr := chain.CatchPanic(func() error { return p.copyStdout(proc, out) })
	isOutputUnneeded := errors.Is(outErr, processor.ErrNoMoreInputNeeded)
	if isOutputUnneeded {
		// The next step needs no more input, so close the program's output. As in a shell pipeline, the program
		// gets SIGPIPE on its next write, and its exit status is ignored.
		proc.stdout.Close()
	} else if outErr != nil {
		proc.kill() // stop the program, because nothing reads its output any more
	}

	<-exited
	inErr := <-fed
	if inErr == nil {
		inErr = input.checkReadOnlyPlannedBytes()
	}
	proc.releaseResources()

	// One failure tends to cause others, so report the most fundamental: a cancellation, then an input error, then the
	// program's own failure. An output error comes first only if it is what stopped the program.
	switch {
	case ctx.Err() != nil:
		return p.newCancellationError(ctx, proc)
	case inErr != nil:
		return inErr
	case isOutputUnneeded, outErr != nil && !proc.failedOnItsOwn():
		return outErr
	}
	if err := p.checkShutdownAndExit(ctx, proc); err != nil {
		return markAsFailedInvocation(err)
	}
	return outErr
}

// markAsFailedInvocation marks a process's failure as a failed invocation.
func markAsFailedInvocation(err error) error {
	if failure, ok := errors.AsType[*processor.Failure](err); ok {
		failure.Detail.FailedInvocation = true
	}
	return err
}

// copyStdout copies a program's standard output to out. It copies the bytes unchanged, or decodes them to records if
// the program writes an Arrow stream.
func (p *program) copyStdout(proc *process, out processor.Output) error {
	if p.step.GetOptions().GetOutputFormat() != pb.Format_FORMAT_ARROW {
		return proc.copyStdoutTo(out)
	}
	enlargePipe(proc.stdout.File)
	if err := CopyArrow(proc.stdout, out); err != nil && err != errNoArrowStream {
		return p.toArrowOutputFailure(err)
	}
	return p.toArrowOutputFailure(proc.copyStdoutTo(format.TrailingDataChecker{}))
}

// newCancellationError returns the reason why the context ended, together with the last part of the program's standard
// error.
func (p *program) newCancellationError(ctx context.Context, proc *process) error {
	return errors.Join(context.Cause(ctx), proc.newFailureWithOutput(pb.OutcomeClass_OUTCOME_CLASS_CANCELLED, "%s was stopped", p.displayName))
}

// exitedSuccessfully reports whether a process has exited with a status that the step accepts.
func (p *program) exitedSuccessfully(proc *process) bool {
	code := proc.waitStatus.ExitStatus()
	okStatuses := p.step.GetOptions().GetOkExit() // if there are none, only 0 is accepted
	if code < 0 || proc.triedToUseTerminal || proc.killedOutWriterName != "" {
		return false
	}
	return code == 0 && len(okStatuses) == 0 || slices.Contains(okStatuses, uint32(code))
}

// checkShutdownAndExit is like checkExitStatus, but first checks whether the worker is shutting down, which may have
// caused the exit. In that case it cancels the attempt instead of blaming the program.
func (p *program) checkShutdownAndExit(ctx context.Context, proc *process) error {
	err := p.checkExitStatus(proc)
	failure, _ := errors.AsType[*processor.Failure](err)
	if shutdownErr := proc.abortIfShuttingDown(ctx, failure); shutdownErr != nil {
		return shutdownErr
	}
	return err
}

// abortIfShuttingDown calls ShutdownSignals.AbortIfShuttingDown for a process that has ended. The failure is nil if the
// process succeeded. A success is accepted even while the worker is shutting down, unless the program got the shutdown
// signal too. In that case it may have trapped the signal and exited with 0, leaving its output incomplete.
func (p *process) abortIfShuttingDown(ctx context.Context, failure *processor.Failure) error {
	shutdown := p.stderrMonitor.currentAttempt().Shutdown
	ran := time.Since(p.startedAt)
	switch {
	case orphanKillerWasSignalled():
		return shutdown.AbortIfShuttingDown(ctx, &pb.Failure{Signal: "SIGTERM"}, ran)
	case failure != nil:
		return shutdown.AbortIfShuttingDown(ctx, failure.Detail, ran)
	}
	return nil
}

// checkExitStatus returns the failure that a process ended with; nil for success.
func (p *program) checkExitStatus(proc *process) error {
	if p.exitedSuccessfully(proc) && proc.pipelineFailure == nil {
		return nil
	}
	f := p.diagnoseFailedExit(proc)
	f.Detail.Message += fullDiskHint(proc.stderrMonitor.currentAttempt(), proc.stderrMonitor.stderrTail())
	return f
}

// fullDiskHint returns the end of a failed invocation's message if a full temporary folder may be the cause, and ""
// otherwise.
func fullDiskHint(a *processor.Attempt, stderr string) string {
	if a.DiagnoseFullDisk == nil {
		return ""
	}
	return a.DiagnoseFullDisk(stderr)
}

// diagnoseFailedExit describes the end of a process that has failed.
func (p *program) diagnoseFailedExit(proc *process) *processor.Failure {
	if proc.triedToUseTerminal {
		return proc.newFailureWithOutput(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s waits for the terminal, which programs can't use: "+
			"pass the input that it asks for in an option or a file, or log in first, as with ssh-add or sudo -v", p.displayName)
	}
	if proc.killedOutWriterName != "" {
		return proc.newFailureWithOutput(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s left a child running (%s), so {out} may be incomplete: "+
			"end the script with wait, or kill the child", p.displayName, proc.killedOutWriterName)
	}

	memoryHint := cmp.Or(proc.stderrMonitor.currentAttempt().OutOfMemoryHint, "raise --max-memory")
	memoryCause := fmt.Sprintf("because it %s (%s)", note.OutOfMemoryPhrase, memoryHint)
	if proc.hitMemoryLimit {
		return proc.newFailureWithOutput(pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY, "%s was killed %s", p.displayName, memoryCause)
	}

	// A failure inside a pipeline comes first, because it may be the reason why the pipeline's last program has failed.
	culprit := p.displayName
	code := proc.waitStatus.ExitStatus()
	signal := proc.exitSignal()
	remedy := ""
	if failed := proc.pipelineFailure; failed != nil && signal == 0 {
		culprit += " has a pipeline in which " + cmp.Or(failed.Program, "a program")
		code = failed.Status
		remedy = " (if that is not an error, add || true after the pipeline)"
	}

	// The kernel's OOM killer sends SIGKILL, which a shell reports as status 137.
	hint := ""
	if signal == unix.SIGKILL || code == 128+int(unix.SIGKILL) {
		hint = ", probably " + memoryCause
	}
	if signal != 0 {
		name := cmp.Or(unix.SignalName(signal), fmt.Sprintf("signal %d", signal))
		f := proc.newFailureWithOutput(pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL, "%s was killed by %s%s", p.displayName, name, hint)
		f.Detail.Signal = name
		return f
	}

	if code == 127 && crlfShebangErrorPattern.MatchString(proc.stderrMonitor.stderrTail()) {
		return processor.Ineligible("%s can't be run: %s", p.displayName, crlfShebangHint)
	}
	class := pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	if problem, known := hintsByShellExitStatus[code]; known && jobspec.RunsInShell(p.step.GetOptions()) {
		class = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
		hint = problem
	}
	if code == 126 { // shells and wrappers such as env and timeout use this status for a program that they can't execute
		if cause := noexecHint(proc.stderrMonitor.currentAttempt()); cause != "" {
			class = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
			hint = ": a program in it can't be run, probably because " + cause
		}
	}
	if proc.hitProcessLimit {
		hint += fmt.Sprintf(" after reaching its limit of %d processes", sandbox.MaxProcesses)
	}

	cause := note.ProgramExited.New("program", culprit, "status", strconv.Itoa(code))
	f := proc.newFailureWithOutput(class, "%s%s%s%s", cause.GetText(), hint, lastLineSuffix(proc.stderrMonitor.stderrTail()), remedy)
	f.Detail.ExitStatus = int32(code)
	f.Detail.Notes = []*pb.Note{cause}
	return f
}

// hintsByShellExitStatus maps the exit statuses of a shell that can't start a program to a hint for the error message.
// After such a status, the batch may still succeed on another worker.
var hintsByShellExitStatus = map[int]string{126: ": a program in it can't be run", 127: ": a program in it was not found"}

// lastLineSuffix returns the last line of a program's standard error, shortened and prefixed with ": ", for appending
// to an error message.
func lastLineSuffix(text string) string {
	text = strings.TrimSpace(text)
	if text == "" {
		return ""
	}
	return ": " + truncateForMessage(text[strings.LastIndexByte(text, '\n')+1:])
}

// Close releases the step's hold on the orphan killer (see acquireOrphanKiller).
func (p *program) Close() error {
	if p.releaseOrphanKiller != nil {
		p.releaseOrphanKiller()
	}
	return nil
}

// startWithDefaultArgs starts a process. Its standard input is the given file, or a pipe if the file is nil.
func (p *program) startWithDefaultArgs(a *processor.Attempt, in processor.Input, file *os.File) (*process, error) {
	return p.startProcess(a, in, launchSpec{argv: p.argv, stdin: file, envMarker: newEnvMarker()})
}

// launchSpec has the settings that differ between the processes of one program.
type launchSpec struct {
	argv           []string
	stdin          *os.File // the standard input; nil if it should be a pipe
	envMarker      string
	sharedInputDir string // a folder that the process can use in its sandbox; may be empty
	// outFolder is the folder that holds {out}. If it is set, the program's result is that file, so its standard
	// output is treated as messages and merged into standard error.
	outFolder string
	// reportsPipelines means that argv has a script that reports failures inside its pipelines. startProcess sets it.
	reportsPipelines bool
}

// startProcess starts one process in a new sandbox instance. The caller must eventually call releaseResources on the
// result.
func (p *program) startProcess(a *processor.Attempt, in processor.Input, launch launchSpec) (*process, error) {
	path, folder, err := p.resolveExecutableAndDir(a)
	if err != nil {
		return nil, err
	}
	moduleRoot, err := p.fetchPythonModules(a)
	if err != nil {
		return nil, err
	}
	p.orphanKillerOnce.Do(func() { p.releaseOrphanKiller = acquireOrphanKiller() })

	instance, err := p.isolator.NewInstance(a.MemoryBytes)
	if err != nil {
		return nil, err
	}
	instance.SetSharedDirs(launch.sharedInputDir, launch.outFolder, moduleRoot)
	instance.SetTimeZoneFile(a.TimeZoneFile)
	env := p.buildEnv(a, in, instance, launch.envMarker)
	if moduleRoot != "" {
		env = append(env, "MILLRACE_MODULE_ROOT="+moduleRoot)
	}
	if options := p.step.GetOptions(); !p.usesSharedCursor { // a Pool runs Python, whose cursor may need the same descriptor
		launch.argv, launch.reportsPipelines = placeholder.CheckPipelines(launch.argv, jobspec.RunsInShell(options), options.GetOkExit())
	}
	command, err := instance.PrepareCommand(path, folder, a.SideTableDir, launch.argv, env)
	if err != nil {
		return nil, errors.Join(processor.Ineligible("%s can't be run: %v", p.displayName, err), instance.Close())
	}

	var cursor *sharedCursor
	if p.usesSharedCursor {
		cursor = &sharedCursor{}
		if err := cursor.open(a, command); err != nil {
			command.Close()
			return nil, errors.Join(err, instance.Close())
		}
	}

	proc, err := startInSandbox(instance, command, folder, launch, newStderrMonitor(a, p.secrets))
	if err != nil {
		cursor.close()
		return nil, errors.Join(explainStartError(p.displayName, err), instance.Close())
	}
	proc.envMarker = launch.envMarker
	proc.cursor = cursor
	return proc, nil
}

// fetchPythonModules returns Attempt.PythonModuleRoot for a Pool's Python process. Other programs get "", because a
// worker that restricts programs must not let them run uploaded files.
func (p *program) fetchPythonModules(a *processor.Attempt) (string, error) {
	if !p.usesSharedCursor || a.PythonModuleRoot == nil {
		return "", nil
	}
	return a.PythonModuleRoot()
}

// resolveExecutableAndDir returns the program's executable and its working directory. An empty directory means the
// worker's own.
func (p *program) resolveExecutableAndDir(a *processor.Attempt) (path, folder string, err error) {
	if a.ProgramWorkDir != nil {
		if folder, err = a.ProgramWorkDir(); err != nil {
			return "", "", err
		}
	}

	// A relative path such as ./clean.sh refers to a file that was uploaded with the job.
	if folder != "" && len(p.argv) > 0 && strings.Contains(p.argv[0], "/") && !filepath.IsAbs(p.argv[0]) {
		if isMountedNoexec(folder) {
			return "", "", processor.Ineligible("%s can't be run, because %s", p.displayName, noexecUploadsHint)
		}
		return filepath.Join(folder, p.argv[0]), folder, nil
	}
	path, err = p.lookupExecutable()
	return path, folder, err
}
