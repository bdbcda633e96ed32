//go:build linux && cgo

package modeltest

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// This file runs one job through a series of failures until its output is complete. Each round injects a failure,
// starts or continues the job, checks the output, and then fixes or changes something, as a user would. Only the first
// few rounds have failures, so the job must eventually succeed. The output must never contain a record twice, and
// fakeService checks that finished calls are not repeated.

// With the default seed, only the first two kinds of output are picked. This test and the next therefore list them in
// different orders, to cover all kinds.
func TestRetries_WriteEachRecordOnceLocally(t *testing.T) {
	runRetrySequences(t, true, fileOutput, tableOutput, folderOutput)
}

func TestRetries_WriteEachRecordOnceOnCluster(t *testing.T) {
	runRetrySequences(t, false, folderOutput, fileOutput, tableOutput)
}

func runRetrySequences(t *testing.T, isLocal bool, targets ...outputKind) {
	checkInParallel(t, func(env *testEnvironment, counts *outcomeCounter) func(*rapid.T, string) {
		env.tripwire.watchesFiles = true
		conn, address := env.startPostgres()
		if !isLocal {
			env.startCluster()
		}
		return func(t *rapid.T, dir string) {
			s := &retrySequence{T: t, env: env, dir: dir, outcomeCounts: counts, isLocal: isLocal, possibleOutputKinds: targets}
			s.outputTable = &postgresTable{conn: conn, address: address, name: filepath.Base(dir)}
			s.run()
		}
	})
}

// outputKind is the kind of a retry sequence's output.
type outputKind string

const (
	fileOutput   outputKind = "file"
	folderOutput outputKind = "folder"
	tableOutput  outputKind = "table"
)

// inputRecordCount is the number of records in a retry sequence's input. The records are the consecutive numbers
// starting at 1.
const inputRecordCount = 8

// retrySequence is one job, from its first command until its output is complete.
type retrySequence struct {
	*rapid.T
	simulatedUser
	fakeService
	env                 *testEnvironment
	dir                 string
	outcomeCounts       *outcomeCounter
	isLocal             bool
	possibleOutputKinds []outputKind
	outputKind          outputKind
	outputTable         *postgresTable

	jobID                string // the job's ID; empty until a command has printed it
	isComplete           bool
	wasInterrupted       bool
	mayHavePartialCommit bool // a kill may have left a commit unfinished
	otherJobsRowCount    int  // how many rows other jobs have added
}

// stepsBetweenAttempts are the steps that may come between two attempts.
var stepsBetweenAttempts = []struct {
	percent    int
	isPossible func(*retrySequence) bool
	take       func(*retrySequence)
}{
	{
		20, func(s *retrySequence) bool {
			return s.outputKind != fileOutput && !s.mayHavePartialCommit
		}, (*retrySequence).appendRowWithOtherJob,
	},
	{15, func(s *retrySequence) bool { return s.jobKey != "" && s.jobID != "" }, (*retrySequence).checkKeyReuseIsRefused},
	{10, func(s *retrySequence) bool { return s.jobID != "" && !s.isComplete }, (*retrySequence).completeWithNewJob},
}

func (s *retrySequence) run() {
	s.setUp()
	for failuresLeft := pickRandom(s.T, 1, 1, 2, 2, 3, 4); !s.isComplete; failuresLeft-- {
		var planned *interruption
		if failuresLeft > 0 {
			planned = s.injectRandomFailure()
		}
		s.startOrContinueJob(planned)
		s.fixCallFailures(failuresLeft <= 1)
		s.applyRandomChanges()
		for _, step := range stepsBetweenAttempts {
			if step.isPossible(s) && percentChance(s.T, step.percent) {
				step.take(s)
			}
		}
	}
	s.outcomeCounts.increment("job", s.code.name, "to a "+string(s.outputKind))
}

// injectRandomFailure makes a record fail, or returns a way to interrupt the next attempt, or both.
func (s *retrySequence) injectRandomFailure() *interruption {
	missing := slices.DeleteFunc(allRecordIDs(), func(id int) bool { return s.responsesByRecord[id] != nil })
	fails := len(missing) > 0 && percentChance(s.T, 55)
	if fails {
		s.injectCallFailure(pickRandom(s.T, missing...), pickRandom(s.T, callFailures...))
	}

	if s.hasShortTimeout() || fails && percentChance(s.T, 70) {
		return nil
	}

	// Plan an interruption after a random number of calls or, with the tripwire, of operations on the output. The
	// numbers are roughly how many operations each kind of output needs.
	planned := pickRandom(s.T, slices.DeleteFunc(slices.Clone(interruptions),
		func(p interruption) bool { return s.isLocal && p.needsCluster })...)
	if planned.eventsBeforeInterrupt = randomIntBelow(s.T, len(missing)); planned.usesTripwire {
		planned.eventsBeforeInterrupt = randomIntBelow(s.T, map[outputKind]int{
			fileOutput: 2, folderOutput: 24, tableOutput: 140,
		}[s.outputKind])
	}
	return &planned
}

// startOrContinueJob starts or continues the job. If a command is refused, it runs the command that the error suggests.
// Unless a failure was injected, the job must then be complete.
func (s *retrySequence) startOrContinueJob(planned *interruption) {
	name, args := s.nextCommand()
	r := s.runAttempt(args, planned)
	for followed := map[string]bool{}; r.refusal() != nil; r = s.runAttempt(args, planned) {
		kind := r.refusal().GetKind()
		if followed[kind] {
			s.Fatalf("the advice of %s leads in a circle", kind)
		}
		followed[kind] = true
		s.outcomeCounts.increment(name, "refused with "+kind)
		name, args = "advice", s.suggestedCommand(r)
	}

	// After a kill during a commit, a retry only finishes that commit. Any records that the commit lacks need a
	// second retry.
	onlyCommitted := s.mayHavePartialCommit && r.summary.GetJob().GetState() == pb.JobState_JOB_STATE_PARTIAL
	wasComplete := s.wasInterrupted && strings.Contains(r.stderr, "is complete")
	isPartial := r.summary.GetJob().GetState() == pb.JobState_JOB_STATE_PARTIAL // the status is 0 within --max-bad
	if s.isComplete = r.exitStatus == 0 && !isPartial || wasComplete; !s.isComplete && !r.hadInjectedFailure && !onlyCommitted {
		s.Fatalf("%s has status %d without a cause", name, r.exitStatus)
	}

	s.mayHavePartialCommit = s.mayHavePartialCommit && !onlyCommitted
	s.outcomeCounts.increment(name, fmt.Sprint("status ", r.exitStatus))
	if s.checkOutput(); s.isComplete && percentChance(s.T, 50) {
		s.checkRerunAfterSuccess()
	}
}

// suggestedCommand returns the command that a refusal suggests. It fails the test if the refusal is not justified.
func (s *retrySequence) suggestedCommand(r attemptResult) []string {
	n := r.refusal()
	if n.GetKind() != "started_once" || !s.wasInterrupted {
		s.Fatalf("there is no reason for the refusal %s", n.GetKind())
	}
	remedy := n.GetRemedies()[0]
	return slices.Concat(remedy.GetCommand()[1:], remedy.GetFlags(), formatFlags(s.unsentLimitFlags))
}

// runExpectingNoEffect runs a command that must do nothing. It checks that the command makes no call to fakeService,
// and leaves the output as it is.
func (s *retrySequence) runExpectingNoEffect(name string, args []string) attemptResult {
	before := fmt.Sprint(s.readOutputRows())
	r := s.runAttempt(args, nil)
	if r.callCount > 0 || fmt.Sprint(s.readOutputRows()) != before {
		s.Fatalf("%s has made calls, or has changed the output", name)
	}
	s.outcomeCounts.increment(name, "did nothing")
	return r
}

// checkRerunAfterSuccess checks that another command leaves a complete job alone. A retry by ID must exit with status
// 1, and any other command with 0.
func (s *retrySequence) checkRerunAfterSuccess() {
	s.applyRandomChanges()
	name, args := s.nextCommand()
	r, want := s.runExpectingNoEffect(name+" after success", args), 0
	if slices.Contains(args, s.jobID) {
		want = 1
	}
	if r.exitStatus != want || !strings.Contains(r.stderr, "complete") {
		s.Fatalf("%s after success has status %d, want %d and the word complete", name, r.exitStatus, want)
	}
}

// checkKeyReuseIsRefused checks that a job with another input can't take this job's --key.
func (s *retrySequence) checkKeyReuseIsRefused() {
	writeFile(filepath.Join(s.dir, "other.txt"), "1\n")
	r := s.runExpectingNoEffect("another job with the key", s.fullJobCommand("other.txt"))
	if n := r.refusal(); r.exitStatus == 0 || n.GetKind() != "key_taken" || n.GetValues()["job"] != s.jobID {
		s.Fatalf("another job with the key has status %d and the refusal %q", r.exitStatus, n.GetKind())
	}
}

// appendRowWithOtherJob runs another job that adds a row, which must stay in the output. The row's ID is higher than
// the records' IDs.
func (s *retrySequence) appendRowWithOtherJob() {
	s.otherJobsRowCount++
	query := fmt.Sprintf("SELECT %d::BIGINT AS id, 0::BIGINT AS answer%s FROM input LIMIT 1",
		inputRecordCount+s.otherJobsRowCount, s.code.extraColumnsSQL)
	// Run in another directory, so that the sequence's job stays the newest job in its own directory.
	s.workDir = s.env.rootDir
	if r := s.runAttempt(slices.Concat(s.subcommandArgs(), []string{query, s.randomPathSpelling("in.txt")}, s.outputFlags()),
		nil); r.exitStatus != 0 {
		s.Fatalf("another job can't append")
	}

	s.workDir = s.dir
	s.checkOutput()
	s.outcomeCounts.increment("another job appends")
}

// completeWithNewJob completes the output with a new job. It then checks that a retry of the first job is refused as
// stale.
func (s *retrySequence) completeWithNewJob() {
	s.fixCallFailures(true)
	_, stale := s.commandByIDOrKey()

	s.jobKey, s.jobID, s.responsesByRecord, s.initialTimeZone = "", "", map[int][]string{}, s.timeZone
	if s.usesOverwriteFlag = s.mayHavePartialCommit || len(s.readOutputRows()) > s.otherJobsRowCount ||
		percentChance(s.T, 30); s.usesOverwriteFlag {
		s.otherJobsRowCount = 0
	}

	if s.isComplete = s.runAttempt(s.fullJobCommand("in.txt"), nil).exitStatus == 0; !s.isComplete {
		s.Fatalf("a new job can't complete the output")
	}
	s.checkOutput()

	if r := s.runExpectingNoEffect("a stale retry", stale); r.exitStatus == 0 && !strings.Contains(r.stderr, "is complete") {
		s.Fatalf("a stale retry is not refused")
	}
}

// readOutputRows returns the output's rows.
func (s *retrySequence) readOutputRows() (rows []observedRow) {
	if s.outputKind == tableOutput {
		rows, _, err := s.outputTable.readRows()
		return must.Get(rows, err)
	}
	files := readFileTree(filepath.Join(s.dir, outputParentDir))
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if dataFilePattern.MatchString(name) {
			rows = append(rows, must.Get(parseRows(files[name]))...)
		}
	}
	return rows
}

// checkOutput checks that no record appears twice in the output, and that each record has a response that fakeService
// really sent for it. The rows of other jobs must be present. If the job is complete, all of its records must be
// present too.
func (s *retrySequence) checkOutput() {
	if s.mayHavePartialCommit = s.mayHavePartialCommit && !s.isComplete; s.mayHavePartialCommit && s.outputKind == folderOutput {
		return // skip a folder that is marked as unfinished; TestWrites_MatchModelInFolder covers that case
	}

	rows, expected := s.readOutputRows(), 0
	hour := fmt.Sprint(time.Unix(0, 0).In(must.Get(time.LoadLocation(s.initialTimeZone))).Hour())
	s.Logf("the output: %v", rows)

	for id := 1; id <= inputRecordCount+s.otherJobsRowCount; id++ {
		own := slices.DeleteFunc(slices.Clone(rows), func(r observedRow) bool { return fmt.Sprint(r["id"]) != fmt.Sprint(id) })
		expected += len(own)
		switch isFromOtherJob := id > inputRecordCount; {
		case len(own) > 1, len(own) == 0 && (s.isComplete || isFromOtherJob):
			s.Fatalf("the output has record %d %d times", id, len(own))
		case len(own) == 0, isFromOtherJob:
		case !slices.Contains(s.responsesByRecord[id], fmt.Sprint(own[0]["answer"])):
			s.Fatalf("record %d has an answer that is not its own", id)
		case s.code.extraColumnsSQL != "" && fmt.Sprint(own[0]["h"]) != hour:
			s.Fatalf("record %d lacks the job's first time zone, %s", id, s.initialTimeZone)
		}
	}

	if len(rows) > expected {
		s.Fatalf("the output has rows that no job has meant")
	}
}

func allRecordIDs() (ids []int) {
	for i := range inputRecordCount {
		ids = append(ids, i+1)
	}
	return ids
}

// setUp generates a random job, and writes its files.
func (s *retrySequence) setUp() {
	s.fakeService = fakeService{responsesByRecord: map[int][]string{}, failuresByRecord: map[int]*callFailure{}}
	s.randomizeUser()
	s.outputKind = pickRandom(s.T, s.possibleOutputKinds...)

	var input strings.Builder
	for _, id := range allRecordIDs() {
		fmt.Fprintln(&input, id)
	}
	writeFile(filepath.Join(s.dir, "in.txt"), input.String())

	must.Do(os.Mkdir(filepath.Join(s.dir, outputParentDir), 0o755))
	must.Do(os.Mkdir(filepath.Join(s.dir, "elsewhere"), 0o755))
	must.Do(os.Symlink(".", filepath.Join(s.dir, "link")))
	s.editCode()
}
