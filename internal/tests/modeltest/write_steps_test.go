//go:build linux && cgo

package modeltest

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// This file runs a write sequence: two to five random steps against one destination. Each step computes the model that
// it should produce, and whether it must be accepted (write_model_test.go). runAndCheck then runs the command,
// sometimes kills it during its commit, and compares the destination with the new or the old model.

// destination is a folder or a table, as tools other than Millrace see it.
type destination interface {
	// outputLocation is the value of --output.
	outputLocation() string
	// emptyModel returns the model before the first step.
	emptyModel() destinationModel
	// maxWriteOperations returns roughly the maximum number of operations that the tripwire counts in one write.
	maxWriteOperations() int
	// snapshot returns the content, without the staged output of jobs.
	snapshot() map[string]string
	// readRows returns the rows. A folder whose files have several layouts is an error.
	readRows() ([]observedRow, fileLayout, error)
	// writeWithOtherTool adds a write's rows with another tool, and returns the tool's name.
	writeWithOtherTool(*rapid.T, *writeJob) string
}

// writeSequence is one destination with its history.
type writeSequence struct {
	*rapid.T
	destinationModel
	env           *testEnvironment
	dir           string
	destination   destination
	outcomeCounts *outcomeCounter

	domainsByColumn    map[string][]*valueDomain // the domains that each column may have, by column name
	writeCount         int
	writeAwaitingRetry *writeJob // the latest job that has dead-lettered records, until its retry
}

// writeSequenceSteps lists the kinds of steps. Each step of a sequence is picked at random from the kinds that are
// possible, according to their weights.
var writeSequenceSteps = []struct {
	weight     int
	isPossible func(*writeSequence) bool
	take       func(*writeSequence)
}{
	{2, alwaysPossible, newWriteStep(modeCreate)},
	{6, alwaysPossible, newWriteStep(modeAppend)},
	{2, alwaysPossible, newWriteStep(modeOverwrite)},
	{9, func(s *writeSequence) bool { return s.layout.partitionBy != "" }, newWriteStep(modeOverwritePartitions)},
	{6, (*writeSequence).canWriteConcurrently, (*writeSequence).writeConcurrently},
	{12, func(s *writeSequence) bool { return s.writeAwaitingRetry != nil }, (*writeSequence).retryDeadLetters},
	{6, func(s *writeSequence) bool { return len(s.schemaDefiningWrites) == 0 }, (*writeSequence).writeWithAnotherTool},
	{2, func(s *writeSequence) bool { return len(s.rows) > 0 && !s.hasKey }, (*writeSequence).writeWithAnotherTool},
}

func alwaysPossible(*writeSequence) bool { return true }

func (s *writeSequence) start() {
	s.destinationModel = s.destination.emptyModel()
	s.domainsByColumn = map[string][]*valueDomain{
		"k": pickRandom(s.T, domainFamilies...), "v": pickRandom(s.T, domainFamilies...), "extra": {cityNameDomain},
	}
}

func (s *writeSequence) runRandomSteps() {
	for range pickRandom(s.T, 2, 2, 2, 3, 3, 3, 4, 5) {
		var possible []func(*writeSequence)
		for _, step := range writeSequenceSteps {
			for i := 0; i < step.weight && step.isPossible(s); i++ {
				possible = append(possible, step.take)
			}
		}
		pickRandom(s.T, possible...)(s)
	}
}

// newWriteStep returns a step that writes in the given mode. If the write is refused, the step follows the advice in
// the error, and tries again.
func newWriteStep(how writeMode) func(*writeSequence) {
	return func(s *writeSequence) {
		w := s.randomWrite(how, pickRandom(s.T, 1, 2, 2, 3, 3, 3, 4, 4, 4, 5, 5, 0))
		if len(w.rows) > 1 && s.writeAwaitingRetry == nil && percentChance(s.T, 20) {
			w.deadLetterRows = []modelRow{pickRandom(s.T, w.rows...)}
		}

		var followed []string
		for name := cmp.Or(string(how), "write"); !s.tryWrite(name, w); name = "advice" {
			refusal := w.summary.GetError()
			if slices.Contains(followed, refusal) {
				s.Fatalf("the advice leads in a circle")
			}
			if followed = append(followed, refusal); !s.applyRemedy(w) {
				return
			}
		}
	}
}

// writeInput creates a write's input file, and returns the rows that won't become dead letters. The other rows name a
// lock file, for which failIfLocked fails.
func (s *writeSequence) writeInput(w *writeJob) (good []modelRow) {
	input, lock := "id,lock\n0,none\n", filepath.Join(s.dir, w.fileStem+".lock")
	for _, r := range w.rows {
		if len(w.deadLetterRows) > 0 && r.equalInColumns(w.deadLetterRows[0], "id") {
			input += r.values["id"] + "," + lock + "\n"
			writeFile(lock, "")
		} else {
			input += r.values["id"] + ",none\n"
			good = append(good, r)
		}
	}
	writeFile(filepath.Join(s.dir, w.fileStem+".csv"), input)
	return good
}

// tryWrite runs a write, and reports whether it was accepted.
func (s *writeSequence) tryWrite(name string, w *writeJob) bool {
	good := s.writeInput(w)
	a := writeAttempt{
		name: name, write: w, args: s.prepareCommandLine(w), required: s.requiredWriteOutcome(w), wantModel: s.afterCommit(w, w.mode, good),
	}
	if a.injectsKill = a.required == mustAccept && percentChance(s.T, killPercent); a.injectsKill && w.isLocal {
		a.args = append(a.args, "--key", filepath.Base(s.dir)+w.fileStem)
	}

	earlier := s.layout
	if !s.runAndCheck(a) {
		return false
	}

	// The files must have the requested layout, and a write that keeps earlier rows must also keep their layout.
	keepsLayout := len(s.rows) > len(good) || w.mode == modeOverwritePartitions
	if len(good) > 0 && (s.conflictsWithLayout(w.fileLayout) || keepsLayout && !earlier.matchesWhereSet(s.layout)) {
		s.Fatalf("the files were %+v, the options %+v, and the files are %+v", earlier, w.fileLayout, s.layout)
	}
	if len(w.deadLetterRows) > 0 {
		s.writeAwaitingRetry = w
	}
	return true
}

// prepareCommandLine returns the arguments of a write. If the write has dead letters, it also writes a job file.
func (s *writeSequence) prepareCommandLine(w *writeJob) []string {
	args := []string{"submit", "--wait"}
	if w.isLocal {
		args = []string{"run"}
	}

	if len(w.deadLetterRows) == 0 {
		args = append(args, w.query(), w.fileStem+".csv")
	} else {
		job := fmt.Sprintf("source: {files: [%s.csv]}\nstages: [{function: gate}, {sql: %q}]", w.fileStem, w.query())
		s.Logf("%s.yaml, which dead-letters %v:\n%s", w.fileStem, w.deadLetterRows, job)
		writeFile(filepath.Join(s.dir, w.fileStem+".yaml"), job)
		args = append(args, w.fileStem+".yaml", "--max-bad=1", "--retries=1")
	}

	if w.mode != modeCreate {
		args = append(args, "--"+string(w.mode))
	}
	options := w.layoutFieldsByFlag()
	for _, name := range slices.Sorted(maps.Keys(options)) {
		if value := *options[name]; value != "" {
			args = append(args, "--"+name+"="+value)
		}
	}
	return slices.Concat(args, w.extraFlags, []string{"-o", s.destination.outputLocation()})
}

// applyRemedy applies one remedy of a refusal to the write. It returns false if there is none to apply.
func (s *writeSequence) applyRemedy(w *writeJob) bool {
	var remedies []*pb.Remedy
	for _, n := range append(w.summary.GetJob().GetFailure().GetNotes(), w.summary.GetRefusal()) {
		remedies = append(remedies, n.GetRemedies()...)
	}
	remedies = slices.DeleteFunc(remedies, func(r *pb.Remedy) bool { return r.GetNeedsValue() || len(r.GetFlags()) == 0 })
	if len(remedies) == 0 {
		return false
	}

	remedy := pickRandom(s.T, remedies...)
	for _, flag := range remedy.GetFlags() {
		name, value, _ := strings.Cut(strings.TrimPrefix(flag, "--"), "=")
		switch option, how := w.layoutFieldsByFlag()[name], writeMode(name); {
		case option != nil:
			*option = value
		case how == modeAppend, remedy.GetDeletesData() && (how == modeOverwrite || how == modeOverwritePartitions):
			w.mode = how
		default: // any other suggested flag must not change which rows are written
			w.extraFlags = append(w.extraFlags, flag)
		}
	}
	return true
}

// retryDeadLetters retries the latest job that has a dead letter, after removing the cause of the failure.
func (s *writeSequence) retryDeadLetters() {
	w := s.writeAwaitingRetry
	s.writeAwaitingRetry = nil
	must.Do(os.Remove(filepath.Join(s.dir, w.fileStem+".lock")))
	a := writeAttempt{
		name: "retry", write: w, args: []string{"retry", w.summary.GetJob().GetId()}, required: s.requiredRetryOutcome(w),
		wantModel: s.afterRetry(w),
	}
	if s.hasKey && a.required != mustAccept {
		return // skip the retry: two jobs have written the same key, and either may win
	}
	a.injectsKill = a.required == mustAccept && percentChance(s.T, 2*killPercent)
	s.runAndCheck(a)
}

func (s *writeSequence) writeWithAnotherTool() {
	w := s.randomWrite(modeAppend, 2+randomIntBelow(s.T, 3))
	w.fileLayout = cmp.Or(s.layout, w.fileLayout)
	// Other tools don't check the destination's columns, so give them only compatible writes.
	differs := func(earlier *writeJob) bool { return !slices.Equal(earlier.columns, w.columns) }
	if slices.ContainsFunc(s.schemaDefiningWrites, differs) ||
		slices.ContainsFunc(w.columns, func(c column) bool { return c.valueDomain == nullLikeTextDomain }) {
		return
	}

	tool := s.destination.writeWithOtherTool(s.T, w)
	s.Logf("%s writes %+v: %s", tool, w.fileLayout, w.query())
	s.destinationModel = s.afterCommit(w, modeAppend, w.rows)
	s.checkDestination()
	s.outcomeCounts.increment("written by " + tool)
}

// killPercent is the percentage of writes that are killed. It is low, because a kill takes as long as five other
// steps.
const killPercent = 10

// writeAttempt is a command, with the model that should result from it.
type writeAttempt struct {
	name        string
	write       *writeJob
	args        []string
	required    requiredOutcome
	wantModel   destinationModel
	injectsKill bool
}

// runAndCheck runs a command, and reports whether it was accepted. An accepted command must leave the destination equal
// to a.wantModel, and a refused one must leave it unchanged.
func (s *writeSequence) runAndCheck(a writeAttempt) bool {
	before := s.destination.snapshot()
	var result commandResult
	if a.injectsKill {
		result = s.killAndResume(&a)
	} else {
		result = s.runMillrace(a.args...)
	}

	a.write.summary = result.summary()
	job := a.write.summary.GetJob()
	a.write.notes = slices.Concat(a.write.notes, job.GetNotes(), job.GetStats().GetCounters().GetNotes())
	isPartial := job.GetState() == pb.JobState_JOB_STATE_PARTIAL && a.write.summary.GetError() == ""
	accepted := result.Status == 0 || isPartial

	switch {
	case result.Status < 0, accepted && a.required == mustRefuse, !accepted && a.required == mustAccept:
		// Log the output instead of adding it to the failure. Rapid can't shrink a failure whose message has IDs
		// or times.
		s.Log(result.Stderr)
		s.Fatalf("%s %s, but has status %d", a.name, a.required, result.Status)
	case accepted:
		s.destinationModel = a.wantModel
		s.checkDestination()
		s.outcomeCounts.increment(a.name, string(a.required), "accepted")
	case !maps.Equal(before, s.destination.snapshot()):
		s.Fatalf("%s was refused, but has changed the destination", a.name)
	default:
		// The job may have staged files before it was refused, so check that readers don't see them.
		if a.required == mayRefuse {
			s.checkDestination()
		}
		s.outcomeCounts.increment(a.name, string(a.required), "refused")
	}
	return accepted
}

// killAndResume kills the process that commits, reads the destination, and lets the job finish. Sometimes a killed
// local run is abandoned instead, and a is changed to a new job that overwrites the destination.
func (s *writeSequence) killAndResume(a *writeAttempt) commandResult {
	n, shell := 1+randomIntBelow(s.T, s.destination.maxWriteOperations()), s.env.ensureShell()
	victim := s.env.worker
	if a.write.isLocal {
		victim = shell
	}

	s.Logf("with a kill before operation %d: millrace %q", n, a.args)
	killed, ended := s.env.runWithTripwire(shell, commandRequest{Dir: s.dir, Args: a.args}, victim, n,
		filepath.Join(s.dir, outputParentDir))
	if !killed {
		s.outcomeCounts.increment("kill", "the job had ended")
		return <-ended
	}

	s.env.commandShell = nil // don't reuse the shell, which is dead or still waits for the job
	defer shell.killAndWait()
	readErr := s.checkKilledCommitIsAtomic(a.wantModel)
	if !a.write.isLocal {
		s.env.restartWorker()
	}
	o := <-ended
	if readErr != nil {
		s.Fatal(readErr)
	}

	if !a.write.isLocal {
		return o
	}
	if w := a.write; len(w.deadLetterRows) == 0 && percentChance(s.T, 30) {
		w.mode = modeOverwrite
		a.name, a.args, a.wantModel = "overwrite after a kill", s.prepareCommandLine(w), s.afterCommit(w, modeOverwrite, w.rows)
	}
	return s.runMillrace(a.args...)
}

// checkKilledCommitIsAtomic checks that after a killed commit, a reader gets the old rows, the new rows, or an error.
func (s *writeSequence) checkKilledCommitIsAtomic(want destinationModel) error {
	var seen []observedRow
	var err error
	if s.isTable {
		seen, _, err = s.destination.readRows()
	} else {
		seen, err = s.readWithMillrace("run")
	}
	switch {
	case err != nil:
		s.outcomeCounts.increment("kill", "read as an error")
	case s.matchesObservedIDs(seen):
		s.outcomeCounts.increment("kill", "read as the old rows")
	case want.matchesObservedIDs(seen):
		s.outcomeCounts.increment("kill", "read as the new rows")
	default:
		return fmt.Errorf("after the kill, the rows are\n%v, want\n%v or\n%v", seen, s.rows, want.rows)
	}
	return nil
}

// checkDestination reads the destination with both another tool and Millrace, and compares the rows with the model.
func (s *writeSequence) checkDestination() {
	compare := func(reader string, seen []observedRow, err error) {
		if err != nil || !s.matchesObservedRows(seen) {
			s.Logf("error: %v\n got %v\nwant %v\nfrom %q", err, seen, s.rows, slices.Sorted(maps.Keys(s.destination.snapshot())))
			s.Fatalf("%s reads other rows", reader)
		}
	}

	seen, found, err := s.destination.readRows()
	compare("the other tool", seen, err)
	if s.layout = found; !s.isTable && len(s.rows) > 0 {
		seen, err = s.readWithMillrace("submit", "--wait")
		compare("Millrace", seen, err)
	}
}

func (s *writeSequence) readWithMillrace(verb ...string) ([]observedRow, error) {
	args := append(verb, "SELECT COLUMNS(*)::VARCHAR FROM input", s.destination.outputLocation(), "--output-format=json", "--batch=1/1")
	o := s.env.ensureShell().runCommand(commandRequest{Dir: s.dir, Args: args})
	if o.Status != 0 {
		return nil, errors.New(o.Stderr)
	}
	return parseRows(o.Stdout)
}

// parseRows parses JSON lines.
func parseRows(text string) (rows []observedRow, err error) {
	for line := range strings.Lines(text) {
		var r observedRow
		if err := json.Unmarshal([]byte(line), &r); err != nil {
			return nil, fmt.Errorf("%q: %w", line, err)
		}
		rows = append(rows, r)
	}
	return rows, nil
}

func (s *writeSequence) runMillrace(args ...string) commandResult {
	o := s.env.ensureShell().runCommand(commandRequest{Dir: s.dir, Args: args})
	s.Logf("millrace %q\n%s", args, o.Stderr)
	return o
}
