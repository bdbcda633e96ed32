//go:build linux && cgo

package modeltest

import (
	"fmt"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/contract/note"
)

// This file predicts what each run of a paid-call sequence does: its exit status, its notes, its successful calls and
// its output. The model does no I/O. A run has two phases:
//
//  1. planRunInputs applies the flags, and selects the inputs that are new or must be processed again.
//  2. applyRun makes the calls for those inputs, and derives the status and the notes.
//
// Failures are handled in two ways. A file, line or value is an item of a program, so if it fails, the next run tries
// it again. A record inside a file becomes a dead letter instead, which waits for `millrace retry`.

// inputKind is the unit for which a job makes one paid call.
type inputKind string

const (
	fileInputs   inputKind = "files"
	lineInputs   inputKind = "lines"
	valueInputs  inputKind = "values"
	recordInputs inputKind = "records" // the records inside files, which are not items
)

func (k inputKind) hasFiles() bool { return k == fileInputs || k == recordInputs }

const (
	noMaxBad = -1 // the job has no --max-bad

	overwriteFlag        = "--overwrite=true"
	ifChangedKeepFlag    = "--if-changed=keep"
	ifChangedReplaceFlag = "--if-changed=replace"
	ifChangedAddFlag     = "--if-changed=add"
	ifChangedSkipFlag    = "--if-changed=skip"
)

// paidCallResult is the result of a paid call.
type paidCallResult struct {
	ID             int `json:"id"`
	CommandVersion int `json:"version"`
}

// outputRow is a line of the output. A line that the user has written by hand has a zero paidCallResult.
type outputRow struct {
	paidCallResult
	inputName        string
	runIndex         int
	isOlderThanInput bool // the user has written it, and it is older than its input
}

func (r outputRow) jsonLine() string {
	return fmt.Sprintf(`{"id":%d,"version":%d}`+"\n", r.ID, r.CommandVersion)
}

// processedInput is an input that the bookmark records as processed.
type processedInput struct {
	recordIDs  []int // its content at that time
	readByRuns []int // the runs that have read it
}

// deadLetterGroup has the records that a job has dead-lettered.
type deadLetterGroup struct {
	jobID           string
	runIndex        int
	recordIDs       []int
	recordIDsByFile map[string][]int // all of the job's files, as it has read them
}

// paidCallModel is the model of a paid-call sequence. An input is a file, a line or a value. Its content is a list of
// IDs, each of which costs one call.
type paidCallModel struct {
	inputKind      inputKind
	usesOutputName bool // the job has --output-name
	maxBad         int
	commandVersion int // changes with each edit of the command; negative if the command has a typo
	idsByInput     map[string][]int
	failingIDs     map[int]bool // the IDs whose calls fail

	hasSuccessfulCall      bool // a call has succeeded
	acceptedCommandVersion int  // the version that needs no flag
	processedInputs        map[string]processedInput
	failedItems            []string // the items that have failed in the last run
	inputCountsByRun       []int    // for each run, how many inputs it has finished
	outputRows             []outputRow
	pendingDeadLetters     []deadLetterGroup

	// resumesStoppedJob means that the next command makes two runs: it finishes a stopped job of items, and then starts
	// a new job. The new job reads correctedFile, if that is set.
	resumesStoppedJob bool
	correctedFile     string
}

// expectedRun is what a command should do.
type expectedRun struct {
	exitStatus        int
	successfulCallIDs []int // the IDs whose calls succeed
	failedCallCount   int   // the number of calls that fail
	notes             []*note.Kind
}

func (m *paidCallModel) inputNames() []string  { return slices.Sorted(maps.Keys(m.idsByInput)) }
func (m *paidCallModel) commandHasTypo() bool  { return m.commandVersion < 0 }
func (m *paidCallModel) callFails(id int) bool { return m.commandHasTypo() || m.failingIDs[id] }

func (m *paidCallModel) resetProgress() {
	m.processedInputs, m.failedItems, m.outputRows, m.pendingDeadLetters = map[string]processedInput{}, nil, nil, nil
	m.hasSuccessfulCall = false
}

func (m *paidCallModel) hasOutput(name string) bool {
	return slices.ContainsFunc(m.outputRows, func(r outputRow) bool { return r.inputName == name })
}

func (m *paidCallModel) dropOutput(name string) {
	m.outputRows = slices.DeleteFunc(m.outputRows, func(r outputRow) bool { return r.inputName == name })
}

// expectedOutputLines returns the sorted lines of the output, with the names of their files if those are known.
func (m *paidCallModel) expectedOutputLines() (lines []string) {
	for _, r := range m.outputRows {
		if m.usesOutputName {
			lines = append(lines, r.inputName+".out: "+r.jsonLine())
		} else {
			lines = append(lines, r.jsonLine())
		}
	}
	slices.Sort(lines)
	return lines
}

// inputsWithOlderOutputs returns the unprocessed inputs whose handwritten outputs are older than they are, and so can't
// count as their results. Values have no modification time, so they are never among them.
func (m *paidCallModel) inputsWithOlderOutputs() []string {
	return slices.DeleteFunc(m.inputNames(), func(name string) bool {
		isOld := slices.ContainsFunc(m.outputRows, func(r outputRow) bool { return r.inputName == name && r.isOlderThanInput })
		return !isOld || m.inputKind == valueInputs || m.processedInputs[name].recordIDs != nil
	})
}

// changedFiles returns the files whose content differs from what the output has, and that need --if-changed.
func (m *paidCallModel) changedFiles() []string {
	return slices.DeleteFunc(m.inputNames(), func(name string) bool {
		return m.usesOutputName || m.processedInputs[name].recordIDs == nil ||
			slices.Equal(m.processedInputs[name].recordIDs, m.idsByInput[name])
	})
}

// filesReadOnlyByRun returns the present files that only the given run has read.
func (m *paidCallModel) filesReadOnlyByRun(run int) []string {
	return slices.DeleteFunc(m.inputNames(), func(name string) bool {
		return !slices.Equal(m.processedInputs[name].readByRuns, []int{run})
	})
}

// canReplaceChangedFiles reports whether --if-changed replace is available. It undoes whole runs, so each changed file
// must have been read by exactly one run, and all of that run's inputs must still be there to process again.
func (m *paidCallModel) canReplaceChangedFiles() bool {
	return !slices.ContainsFunc(m.changedFiles(), func(name string) bool {
		runs := m.processedInputs[name].readByRuns
		return len(runs) != 1 || len(m.filesReadOnlyByRun(runs[0])) < m.inputCountsByRun[runs[0]] || m.altersUnchangedFiles(runs[0])
	})
}

// altersUnchangedFiles reports whether replacing a run would apply an edited command to a file that hasn't changed.
func (m *paidCallModel) altersUnchangedFiles(run int) bool {
	hasOtherCommand := func(r outputRow) bool { return r.runIndex == run && r.CommandVersion != m.commandVersion }
	isUnchanged := func(name string) bool { return !slices.Contains(m.changedFiles(), name) }
	return slices.ContainsFunc(m.outputRows, hasOtherCommand) && slices.ContainsFunc(m.filesReadOnlyByRun(run), isUnchanged)
}

// refusesEditedCommand reports whether a run is refused because the command has changed since it produced output.
func (m *paidCallModel) refusesEditedCommand(flags []string) bool {
	hasConsent := slices.Contains(flags, ifChangedKeepFlag) || slices.Contains(flags, overwriteFlag)
	return m.hasSuccessfulCall && m.commandVersion != m.acceptedCommandVersion && !hasConsent
}

// clone returns a copy of the model, on which a run can be tried.
func (m *paidCallModel) clone() *paidCallModel {
	c := *m
	c.processedInputs, c.outputRows, c.pendingDeadLetters = maps.Clone(m.processedInputs), slices.Clone(m.outputRows),
		slices.Clone(m.pendingDeadLetters)
	return &c
}

// wouldExceedMaxBad reports whether a run with these flags exceeds its limit, and so commits nothing. Items that have
// failed before don't count.
func (m *paidCallModel) wouldExceedMaxBad(flags []string) bool {
	trial := m.clone()
	bad := trial.applyRun(flags, "").failedCallCount
	if m.inputKind == recordInputs {
		return bad > max(m.maxBad, 0)
	}

	fresh := slices.DeleteFunc(trial.failedItems, func(name string) bool { return slices.Contains(m.failedItems, name) })
	return m.maxBad != noMaxBad && len(fresh) > m.maxBad
}

// applyRenames transfers the progress of a file that no longer exists to a new file with the same content. IDs are
// unique, so only a renamed file has that content.
func (m *paidCallModel) applyRenames() {
	for name, ids := range m.idsByInput {
		for old, e := range m.processedInputs {
			if m.idsByInput[old] == nil && slices.Equal(e.recordIDs, ids) {
				m.processedInputs[name] = e
				delete(m.processedInputs, old)
			}
		}
	}
}

// undoRunsOfChangedFiles undoes the runs that have read the changed files, as --if-changed replace does.
func (m *paidCallModel) undoRunsOfChangedFiles() {
	for len(m.changedFiles()) > 0 {
		run := m.processedInputs[m.changedFiles()[0]].readByRuns[0]
		for _, name := range m.filesReadOnlyByRun(run) {
			delete(m.processedInputs, name)
		}
		m.outputRows = slices.DeleteFunc(m.outputRows, func(r outputRow) bool { return r.runIndex == run })
		m.pendingDeadLetters = slices.DeleteFunc(m.pendingDeadLetters, func(p deadLetterGroup) bool { return p.runIndex == run })
	}
}

// planRunInputs returns the inputs that a run reads. It also updates the model: it applies renames, --overwrite and
// --if-changed replace, and marks the inputs that need no call as processed.
func (m *paidCallModel) planRunInputs(flags []string) (chosen []string) {
	if !m.usesOutputName { // a new name needs a new output
		m.applyRenames()
	}
	if slices.Contains(flags, overwriteFlag) {
		m.resetProgress()
	} else if slices.Contains(flags, ifChangedReplaceFlag) {
		m.undoRunsOfChangedFiles()
	}

	changed, older := m.changedFiles(), m.inputsWithOlderOutputs()
	for _, name := range m.inputNames() {
		processed, isKnown := m.processedInputs[name]
		needsFlag := slices.Contains(changed, name) || slices.Contains(older, name)
		switch {
		// The input's own output file is missing, or the user has chosen to add the input.
		case m.usesOutputName && !m.hasOutput(name), needsFlag && slices.Contains(flags, ifChangedAddFlag):
			chosen = append(chosen, name)
		// The input waits for the user's decision.
		case needsFlag && !slices.Contains(flags, ifChangedSkipFlag):
		// The user has chosen to skip the input, or its output already exists.
		case needsFlag, m.usesOutputName && !isKnown:
			m.processedInputs[name] = processedInput{m.idsByInput[name], processed.readByRuns}
		// The input is new, or has changed and has its own output file.
		case !slices.Equal(processed.recordIDs, m.idsByInput[name]):
			chosen = append(chosen, name)
		}
	}
	return chosen
}

// applyRun updates the model for a run that stays within its limit on failures, and returns what that run should do.
func (m *paidCallModel) applyRun(flags []string, job string) (want expectedRun) {
	chosen := m.planRunInputs(flags)
	deadLettered := deadLetterGroup{jobID: job, runIndex: len(m.inputCountsByRun), recordIDsByFile: map[string][]int{}}
	m.inputCountsByRun, m.failedItems = append(m.inputCountsByRun, 0), nil
	if m.resumesStoppedJob {
		m.inputCountsByRun = append(m.inputCountsByRun, 0)
	}

	// A file that fails with --if-changed add needs that flag again only in the next run.
	changed := slices.DeleteFunc(m.changedFiles(), func(name string) bool { return slices.Contains(chosen, name) })
	for _, name := range chosen {
		ids := m.idsByInput[name]
		if m.inputKind != recordInputs && m.callFails(ids[0]) {
			m.failedItems = append(m.failedItems, name)
			continue
		}
		run := deadLettered.runIndex
		if m.resumesStoppedJob && name == m.correctedFile {
			run++
		}
		deadLettered.recordIDs = append(deadLettered.recordIDs, m.markInputProcessed(name, run, &want)...)
		deadLettered.recordIDsByFile[name] = ids
	}
	m.resumesStoppedJob, m.correctedFile = false, ""
	want.failedCallCount = len(m.failedItems) + len(deadLettered.recordIDs)
	// An edited command counts as accepted unless all of its invocations have failed.
	if len(chosen) == 0 || len(want.successfulCallIDs) > 0 {
		m.acceptedCommandVersion = m.commandVersion
	}

	switch {
	case len(m.inputsWithOlderOutputs()) > 0:
		want.notes = append(want.notes, note.OlderOutputs)
	case len(changed) > 0 && m.canReplaceChangedFiles():
		want.notes = append(want.notes, note.ChangedReplaceable)
	case len(changed) > 0:
		want.notes = append(want.notes, note.ChangedFiles)
	}
	if want.notes != nil || want.failedCallCount > max(m.maxBad, 0) {
		want.exitStatus = 1
	}
	if len(m.pendingDeadLetters) > 0 {
		want.notes = append(want.notes, note.RecordsWait)
	}

	if deadLettered.recordIDs != nil {
		m.pendingDeadLetters = append(m.pendingDeadLetters, deadLettered)
	}
	return want
}

// markInputProcessed records that the given run has processed an input, and returns the IDs of its records that are
// dead-lettered.
func (m *paidCallModel) markInputProcessed(name string, run int, want *expectedRun) (bad []int) {
	if m.usesOutputName {
		m.dropOutput(name)
	}
	m.processedInputs[name] = processedInput{m.idsByInput[name], slices.Concat(m.processedInputs[name].readByRuns, []int{run})}
	m.inputCountsByRun[run]++
	return m.applyCalls(m.idsByInput[name], name, run, want)
}

// applyCalls adds the results of an input's calls to the output, and returns the IDs whose calls fail.
func (m *paidCallModel) applyCalls(ids []int, input string, run int, want *expectedRun) (bad []int) {
	for _, id := range ids {
		if m.callFails(id) {
			bad = append(bad, id)
			continue
		}
		want.successfulCallIDs, m.hasSuccessfulCall = append(want.successfulCallIDs, id), true
		m.outputRows = append(m.outputRows, outputRow{
			paidCallResult: paidCallResult{id, m.commandVersion}, inputName: input, runIndex: run,
		})
	}
	return bad
}

// areJobFilesUnchanged reports whether the files of a group's job are still as that job has read them.
func (m *paidCallModel) areJobFilesUnchanged(group deadLetterGroup) bool {
	for name, ids := range group.recordIDsByFile {
		if !slices.Equal(m.idsByInput[name], ids) {
			return false
		}
	}
	return true
}

// applyItemRetry updates the model for a retry of the last run, whose items have failed.
func (m *paidCallModel) applyItemRetry() (want expectedRun) {
	run := len(m.inputCountsByRun) - 1
	m.failedItems = slices.DeleteFunc(m.failedItems, func(name string) bool {
		if m.callFails(m.idsByInput[name][0]) {
			return false
		}
		m.markInputProcessed(name, run, &want)
		return true
	})

	if len(m.failedItems) > max(m.maxBad, 0) {
		want.exitStatus = 1
	}
	if want.successfulCallIDs != nil {
		m.acceptedCommandVersion = m.commandVersion
	}
	return want
}

// applyDeadLetterRetry updates the model for a retry of the job with index i in pendingDeadLetters.
func (m *paidCallModel) applyDeadLetterRetry(i int) (want expectedRun) {
	group := &m.pendingDeadLetters[i]
	group.recordIDs = m.applyCalls(group.recordIDs, "", group.runIndex, &want)
	if group.recordIDs == nil {
		m.pendingDeadLetters = slices.Delete(m.pendingDeadLetters, i, i+1)
	}
	return want
}
