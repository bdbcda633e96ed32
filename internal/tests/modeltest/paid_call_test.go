//go:build linux && cgo

package modeltest

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/must"
)

// This file runs an incremental job whose calls cost money, and checks that it pays for exactly the calls that the
// model (paid_call_model_test.go) predicts. The job and the test communicate through two folders: the call for an ID
// fails as long as locks/ID exists, and each successful call creates a file in calls/.

func TestPaidCalls_MatchModelLocally(t *testing.T)   { runPaidCallSequences(t, "run") }
func TestPaidCalls_MatchModelOnCluster(t *testing.T) { runPaidCallSequences(t, "submit", "--wait") }

func runPaidCallSequences(t *testing.T, subcommand ...string) {
	checkInParallel(t, func(env *testEnvironment, counts *outcomeCounter) func(*rapid.T, string) {
		if subcommand[0] == "submit" {
			env.startCluster()
		}
		return func(t *rapid.T, dir string) {
			(&paidCallSequence{T: t, env: env, dir: dir, outcomeCounts: counts, subcommand: subcommand}).run()
		}
	})
}

// paidCallRequest is an input record for the function "charge".
type paidCallRequest struct {
	ID      int    `json:"id"`
	WorkDir string `json:"dir"`
}

// makePaidCall does for a record what testdata/charge.sh does for an item.
func makePaidCall(_ context.Context, o paidCallRequest, emit func(paidCallResult)) error {
	if _, err := os.Stat(filepath.Join(o.WorkDir, "locks", fmt.Sprint(o.ID))); err == nil {
		return fmt.Errorf("record %d is locked", o.ID)
	}
	must.Do(must.Get(os.CreateTemp(filepath.Join(o.WorkDir, "calls"), fmt.Sprint(o.ID, ".*"))).Close())
	emit(paidCallResult{ID: o.ID, CommandVersion: 1})
	return nil
}

// paidCallSequence is a series of runs of one incremental job, which pays for a call for each item or record.
type paidCallSequence struct {
	*rapid.T
	paidCallModel
	env           *testEnvironment
	dir           string
	outcomeCounts *outcomeCounter
	subcommand    []string
	lastSerial    int // the last number that was used for a name, an ID or a version

	lastJobID    string // the ID of the job that has the last run's bad records
	stoppedJobID string // the ID of a function's job that has stopped, until the next run has finished it
}

func (s *paidCallSequence) nextSerial() int { s.lastSerial++; return s.lastSerial }
func (s *paidCallSequence) path(names ...string) string {
	return filepath.Join(s.dir, filepath.Join(names...))
}

// paidCallEvents lists what may happen between two runs of a paid-call sequence. An entry does nothing if it doesn't
// apply.
var paidCallEvents = []struct {
	name   string
	happen func(*paidCallSequence) (applies bool)
}{
	{"add input", (*paidCallSequence).addInputs},
	{"add input", (*paidCallSequence).addInputs},
	{"add input", (*paidCallSequence).addInputs},
	{"recover", func(e *paidCallSequence) bool { return e.recoverFailingCalls(70) }},
	{"correct a file", (*paidCallSequence).correctInputFile},
	{"correct a file", (*paidCallSequence).correctInputFile},
	{"rename a file", (*paidCallSequence).renameInputFile},
	{"remove input", (*paidCallSequence).removeInput},
	{"delete an output", (*paidCallSequence).deleteRandomOutput},
	{"make an output by hand", (*paidCallSequence).writeOutputByHand},
	{"edit the command", func(e *paidCallSequence) bool { return e.editCommand(30) }},
	{"change the limit", (*paidCallSequence).changeMaxBad},
}

func (s *paidCallSequence) run() {
	s.setUp()
	for range pickRandom(s.T, 3, 4, 5) {
		for count := pickRandom(s.T, 0, 1, 2, 2, 3); count > 0; {
			if m := pickRandom(s.T, paidCallEvents...); m.happen(s) {
				s.outcomeCounts.increment("event", m.name)
				count--
			}
		}
		s.runAndApplyRemedies()
		if s.commandHasTypo() && percentChance(s.T, 80) {
			s.editCommand(0)
		}
	}
	s.outcomeCounts.increment("job", string(s.inputKind), fmt.Sprint("named outputs ", s.usesOutputName))
}

func (s *paidCallSequence) setUp() {
	s.paidCallModel = paidCallModel{
		inputKind: pickRandom(s.T, fileInputs, fileInputs, lineInputs, valueInputs, recordInputs, recordInputs), commandVersion: 1,
	}
	s.usesOutputName = s.inputKind != recordInputs && percentChance(s.T, 50)
	s.idsByInput, s.failingIDs = map[string][]int{}, map[int]bool{}
	s.resetProgress()

	for _, name := range []string{"in", "locks", "calls"} {
		must.Do(os.Mkdir(s.path(name), 0o755))
	}
	writeFile(s.path("charge.sh"), string(must.Get(os.ReadFile("testdata/charge.sh"))))

	s.changeMaxBad()
	s.editCommand(15)
	s.addInputs()
}

// newID returns the ID of a new item or record, whose calls sometimes fail.
func (s *paidCallSequence) newID() int {
	id := s.nextSerial()
	if percentChance(s.T, 30) {
		s.Log("lock", id)
		s.failingIDs[id] = true
		writeFile(s.path("locks", fmt.Sprint(id)), "")
	}
	return id
}

// recoverFailingCalls lets the given percentage of the failing calls succeed from now on.
func (s *paidCallSequence) recoverFailingCalls(percent int) bool {
	ids := slices.Sorted(maps.Keys(s.failingIDs))
	for _, id := range ids {
		if percentChance(s.T, percent) {
			s.Log("unlock", id)
			delete(s.failingIDs, id)
			must.Do(os.Remove(s.path("locks", fmt.Sprint(id))))
		}
	}
	return len(ids) > 0
}

func (s *paidCallSequence) addInputs() bool {
	for range pickRandom(s.T, 1, 2, 3) {
		switch s.inputKind {
		case lineInputs, valueInputs:
			id := s.newID()
			s.writeInput(fmt.Sprint(id), id)
		case fileInputs:
			s.writeInput(s.newFileName(), s.newID())
		case recordInputs:
			// Include a record that succeeds, because a function that never succeeds fails its job.
			s.writeInput(s.newFileName(), s.nextSerial(), s.newID(), s.newID())
		}
	}
	return true
}

func (s *paidCallSequence) newFileName() string {
	extension := ".txt"
	if s.inputKind == recordInputs {
		extension = ".jsonl"
	}
	return fmt.Sprint(pickRandom(s.T, "a", "z"), s.nextSerial(), extension)
}

func (s *paidCallSequence) writeInput(name string, ids ...int) {
	s.Logf("%s: %v", name, ids)
	s.idsByInput[name] = ids
	switch s.inputKind {
	case fileInputs:
		writeFile(s.path("in", name), fmt.Sprintln(ids[0]))
	case recordInputs:
		var text string
		for _, id := range ids {
			text += fmt.Sprintf(`{"id":%d,"dir":%q}`+"\n", id, s.dir)
		}
		writeFile(s.path("in", name), text)
	}
}

func (s *paidCallSequence) correctInputFile() bool {
	if !s.inputKind.hasFiles() {
		return false
	}
	name := pickRandom(s.T, s.inputNames()...)
	ids := slices.Clone(s.idsByInput[name])
	ids[len(ids)-1] = s.newID()
	s.writeInput(name, ids...)
	return true
}

// renameInputFile keeps the file's size and time, which is the evidence that it is the same file.
func (s *paidCallSequence) renameInputFile() bool {
	if !s.inputKind.hasFiles() {
		return false
	}
	from, to := pickRandom(s.T, s.inputNames()...), s.newFileName()
	s.Log("mv", from, to)
	must.Do(os.Rename(s.path("in", from), s.path("in", to)))
	s.idsByInput[to] = s.idsByInput[from]
	delete(s.idsByInput, from)
	return true
}

func (s *paidCallSequence) removeInput() bool {
	if len(s.idsByInput) == 1 {
		return false
	}
	name := pickRandom(s.T, s.inputNames()...)
	s.Log("rm", name)
	delete(s.idsByInput, name)
	must.Do(os.RemoveAll(s.path("in", name)))
	return true
}

func (s *paidCallSequence) deleteRandomOutput() bool {
	if !s.usesOutputName || len(s.outputRows) == 0 {
		return false
	}
	s.deleteOutputOf(pickRandom(s.T, s.outputRows...).inputName)
	return true
}

func (s *paidCallSequence) deleteOutputOf(name string) {
	s.Log("rm the output of", name)
	must.Do(os.Remove(s.path("out", name+".out")))
	s.dropOutput(name)
}

// writeOutputByHand writes the output of an item that no run has finished. It is newer or older than any input.
func (s *paidCallSequence) writeOutputByHand() bool {
	name := pickRandom(s.T, s.inputNames()...)
	if !s.usesOutputName || s.hasOutput(name) || s.processedInputs[name].recordIDs != nil {
		return false
	}

	made := outputRow{inputName: name, isOlderThanInput: percentChance(s.T, 50)}
	s.Logf("by hand: %+v", made)
	s.outputRows = append(s.outputRows, made)
	writeFile(s.path("out", name+".out"), made.jsonLine())

	at := time.Now().Add(time.Hour)
	if made.isOlderThanInput {
		at = time.Now().Add(-time.Hour)
	}
	must.Do(os.Chtimes(s.path("out", name+".out"), at, at))
	return true
}

// editCommand changes the program's command, which has a typo afterwards in the given percentage of cases.
func (s *paidCallSequence) editCommand(typoPercent int) bool {
	if s.inputKind == recordInputs {
		return false
	}
	s.commandVersion = s.nextSerial()
	if percentChance(s.T, typoPercent) {
		s.commandVersion = -s.commandVersion
	}
	return true
}

func (s *paidCallSequence) changeMaxBad() bool {
	s.maxBad = pickRandom(s.T, noMaxBad, noMaxBad, 1, 2, 9)
	if s.inputKind == recordInputs {
		s.maxBad = pickRandom(s.T, noMaxBad, 2, 9, 9, 9)
	}
	return true
}

// prepareCommandLine returns the arguments of a run. For line inputs, it also writes the file of lines.
func (s *paidCallSequence) prepareCommandLine(flags []string) []string {
	args := slices.Concat(s.subcommand, flags, []string{"--incremental", "--retries=0", "-o", s.path("out") + "/"})

	option := func(applies bool, flag string) {
		if applies {
			args = append(args, flag)
		}
	}
	option(s.maxBad != noMaxBad, fmt.Sprint("--max-bad=", s.maxBad))
	// A job that stops cancels its running calls, which may then be paid again.
	option(s.maxBad != noMaxBad || s.inputKind == recordInputs, "-j1")
	option(s.usesOutputName && s.inputKind == fileInputs, "--output-name={name}.out")
	option(s.usesOutputName && s.inputKind != fileInputs, "--output-name={}.out")
	option(s.usesOutputName && percentChance(s.T, 20) && !slices.Contains(flags, overwriteFlag), "--skip-existing")

	if s.inputKind == recordInputs {
		return append(args, "--function=charge", "--output-format=json", s.path("in"))
	}
	args = append(args, fmt.Sprintf("--command=sh %s %s %d {}", s.path("charge.sh"), s.dir, s.commandVersion), "--command-output=lines")
	switch s.inputKind {
	case valueInputs:
		return slices.Concat(args, []string{":::"}, s.inputNames())
	case lineInputs:
		writeFile(s.path("in", "list.txt"), strings.Join(s.inputNames(), "\n")+"\n")
		return append(args, "--each-line", s.path("in", "list.txt"))
	}
	return append(args, s.path("in"))
}

func (s *paidCallSequence) runMillrace(args ...string) commandResult {
	if args[0] != "dead" && percentChance(s.T, 50) {
		args = slices.Insert(args, 1, "-q")
	}
	o := s.env.ensureShell().runCommand(commandRequest{Dir: s.dir, Args: args})
	s.Logf("millrace %q\nstatus %d: %s", args, o.Status, o.Stderr)
	return o
}

// runAndApplyRemedies runs the job, and applies up to three remedies from its notes. Sometimes it stops early.
func (s *paidCallSequence) runAndApplyRemedies() {
	o := s.runAndCheck(nil)
	for round := 0; percentChance(s.T, 80); round++ {
		advice := o.findNote(note.OlderOutputs, note.ChangedReplaceable, note.ChangedFiles, note.RecordsWait)
		switch {
		case round == 3:
			return
		case advice != nil:
			o = s.runAndCheck(s.applyRemedy(advice))
		case len(s.failedItems) > 0 && percentChance(s.T, 30):
			s.outcomeCounts.increment("advice", "failed items", "retry")
			s.recoverFailingCalls(70)
			s.checkAgainstModel(s.runMillrace("retry", s.lastJobID), s.applyItemRetry())
		default:
			return
		}
	}
}

// applyRemedy applies one of the remedies that a note suggests, and returns the extra flags for the next run.
func (s *paidCallSequence) applyRemedy(n *pb.Note) []string {
	remedy := pickRemedy(s.T, n)
	switch {
	case note.RecordsWait.Is(n):
		s.retryOrDropDeadLetters(n, remedy)
		return nil
	case note.OlderOutputs.Is(n) && percentChance(s.T, 60):
		s.outcomeCounts.increment("advice", n.GetKind(), "delete them")
		for _, name := range s.inputsWithOlderOutputs() {
			s.deleteOutputOf(name)
		}
		return nil
	// An overwrite commits only a complete result, and so does a replacement without a limit.
	case remedy.GetDeletesData(), slices.Contains(remedy.GetFlags(), ifChangedReplaceFlag) && s.maxBad == noMaxBad:
		s.fixAllFailures()
	}
	s.outcomeCounts.increment("advice", n.GetKind(), remedy.GetText())
	return remedy.GetFlags()
}

// fixAllFailures removes the causes of all failures.
func (s *paidCallSequence) fixAllFailures() {
	s.recoverFailingCalls(100)
	if s.commandHasTypo() {
		s.editCommand(0)
	}
}

// retryOrDropDeadLetters retries or drops the waiting records that a note names.
func (s *paidCallSequence) retryOrDropDeadLetters(n *pb.Note, remedy *pb.Remedy) {
	job := n.GetValues()["job"]
	i := slices.IndexFunc(s.pendingDeadLetters, func(p deadLetterGroup) bool { return p.jobID == job })
	if i < 0 {
		s.Fatalf("no records of job %s wait", job)
	}

	// A retry needs all files of its job.
	if !s.areJobFilesUnchanged(s.pendingDeadLetters[i]) {
		remedy = n.GetRemedies()[1]
	}

	args := remedy.GetCommand()[1:]
	s.outcomeCounts.increment("advice", n.GetKind(), args[0])
	var want expectedRun
	if args[0] == "retry" {
		s.recoverFailingCalls(70)
		want = s.applyDeadLetterRetry(i)
	} else {
		s.pendingDeadLetters = slices.Delete(s.pendingDeadLetters, i, i+1)
	}
	s.checkAgainstModel(s.runMillrace(args...), want)
}

// runAndCheck runs the job, and checks it against the model. If the run is refused or stops, it removes the cause and
// runs the job again.
func (s *paidCallSequence) runAndCheck(flags []string) commandResult {
	result := s.runMillrace(s.prepareCommandLine(flags)...)

	refusal := result.findNote(note.QueryChanged)
	if want := s.refusesEditedCommand(flags); want != (refusal != nil) {
		s.Fatalf("the changed command is refused: got %t, want %t", !want, want)
	}
	if refusal != nil {
		s.checkAgainstModel(result, expectedRun{exitStatus: 1})
		s.outcomeCounts.increment("run", "refused")
		flags = append(flags, s.applyRemedy(refusal)...)
		if slices.Contains(flags, overwriteFlag) {
			flags = []string{overwriteFlag}
		}
		return s.runAndCheck(flags)
	}

	if s.wouldExceedMaxBad(flags) {
		return s.resumeStoppedRun(result, flags)
	}

	s.lastJobID, s.stoppedJobID = cmp.Or(s.stoppedJobID, result.jobID()), ""
	want := s.applyRun(flags, s.lastJobID)
	s.checkAgainstModel(result, want)
	s.checkNotes(result, want)
	s.outcomeCounts.increment("run", fmt.Sprint("status ", result.Status),
		fmt.Sprint("leaves something out ", len(s.failedItems)+len(s.pendingDeadLetters) > 0))
	return result
}

func (r commandResult) jobID() string {
	return cmp.Or(r.summary().GetLocal().GetJournal(), r.summary().GetJob().GetId())
}

// resumeStoppedRun checks a run that has exceeded its limit on failures, removes the cause or raises the limit, and
// runs the job again. The calls that have already succeeded count toward that next run.
func (s *paidCallSequence) resumeStoppedRun(o commandResult, flags []string) commandResult {
	if o.Status != 1 || !failureMessagePattern.MatchString(o.Stderr) {
		s.Fatalf("the run has too many bad records, but has status %d", o.Status)
	}
	s.outcomeCounts.increment("run", "stopped")
	if s.inputKind == recordInputs { // failed items pass to the next job instead
		s.stoppedJobID = o.jobID()
	}

	replacesRows := slices.Contains(flags, overwriteFlag) || slices.Contains(flags, ifChangedReplaceFlag)
	addsItems := s.inputKind != recordInputs && !replacesRows
	s.resumesStoppedJob = addsItems && !s.commandHasTypo() // a corrected command makes another job
	if addsItems && percentChance(s.T, 50) {
		s.fixFailingInput(flags)
	}

	if s.commandHasTypo() || percentChance(s.T, 50) {
		s.fixAllFailures()
	} else {
		s.maxBad = 99
	}
	return s.runAndCheck(flags)
}

// fixFailingInput corrects or removes a new item for which a stopped run has failed, or would have.
func (s *paidCallSequence) fixFailingInput(flags []string) {
	for _, name := range s.clone().planRunInputs(flags) {
		if !s.callFails(s.idsByInput[name][0]) || s.processedInputs[name].recordIDs != nil || len(s.idsByInput) == 1 {
			continue
		}
		if s.inputKind == valueInputs { // other values make another job
			return
		}
		s.outcomeCounts.increment("event", "mend the input of a stopped run")
		if s.inputKind == fileInputs && percentChance(s.T, 50) {
			s.correctedFile = name
			s.writeInput(name, s.nextSerial())
			return
		}
		s.Log("rm", name)
		delete(s.idsByInput, name)
		must.Do(os.RemoveAll(s.path("in", name)))
		return
	}
}

var failureMessagePattern = regexp.MustCompile(`failed|bad record|sent to the dead letters|dead-lettered`)

// checkAgainstModel compares a command's status, its calls and the output with the model.
func (s *paidCallSequence) checkAgainstModel(result commandResult, want expectedRun) {
	// Collect and reset the record of calls.
	var calls []int
	for name := range readFileTree(s.path("calls")) {
		id, _, _ := strings.Cut(name, ".")
		calls = append(calls, must.Get(strconv.Atoi(id)))
		must.Do(os.Remove(s.path("calls", name)))
		s.outcomeCounts.increment("calls")
	}
	slices.Sort(calls)
	slices.Sort(want.successfulCallIDs)
	if !slices.Equal(calls, want.successfulCallIDs) {
		s.Fatalf("the paid calls are %v, want %v", calls, want.successfulCallIDs)
	}

	// Compare the output.
	var lines []string
	for name, content := range readFileTree(s.path("out")) {
		for line := range strings.Lines(content) {
			if s.usesOutputName {
				line = name + ": " + line
			}
			lines = append(lines, line)
		}
	}
	slices.Sort(lines)
	if !slices.Equal(lines, s.expectedOutputLines()) {
		s.Fatalf("the output has\n%s\nwant\n%s", lines, s.expectedOutputLines())
	}

	if result.Status != want.exitStatus {
		s.Fatalf("the status is %d, want %d", result.Status, want.exitStatus)
	}
}

// checkNotes checks that a run reports everything that it leaves out, even with -q, and that _SUCCESS exists exactly if
// the status is 0.
func (s *paidCallSequence) checkNotes(result commandResult, want expectedRun) {
	for _, kind := range []*note.Kind{note.OlderOutputs, note.ChangedReplaceable, note.ChangedFiles, note.RecordsWait} {
		n := result.findNote(kind)
		// A run that has first finished a stopped job names that job's records as an earlier job's.
		isOptional := kind == note.RecordsWait && want.failedCallCount > 0 && n != nil
		if (n != nil) != slices.Contains(want.notes, kind) && !isOptional {
			s.Fatalf("the run has the note %s: got %t", kind.Name, n != nil)
		}
		if start, _, _ := strings.Cut(n.GetText(), ":"); !strings.Contains(result.Stderr, start) {
			s.Fatalf("the note %s is not printed", kind.Name)
		}
	}

	if want.failedCallCount > 0 && !failureMessagePattern.MatchString(result.Stderr) {
		s.Fatalf("the run is silent about %d bad records", want.failedCallCount)
	}
	if _, isMarked := readFileTree(s.path("out"))["_SUCCESS"]; len(s.outputRows) > 0 && isMarked != (result.Status == 0) {
		s.Fatalf("after status %d, _SUCCESS exists: %t", result.Status, isMarked)
	}
}
