//go:build linux && cgo

package sequences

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

// With the default seed, only the first two kinds of output are picked. So this test and the next list them in
// different orders, to cover all kinds.
func TestStoriesOnOneMachine(t *testing.T) { runStories(t, true, toFile, toTable, toFolder) }
func TestStoriesOnACluster(t *testing.T)   { runStories(t, false, toFolder, toFile, toTable) }

func runStories(t *testing.T, isLocal bool, targets ...target) {
	inLanes(t, func(l *lab, counts *tally) func(*rapid.T, string) {
		l.wire.watchesFiles = true
		conn, address := l.startPostgres()
		if !isLocal {
			l.startCluster()
		}
		return func(t *rapid.T, dir string) {
			s := &story{T: t, lab: l, dir: dir, counts: counts, isLocal: isLocal, targets: targets}
			s.table = &table{conn: conn, address: address, name: filepath.Base(dir)}
			s.run()
		}
	})
}

// target is the kind of a story's output.
type target string

const (
	toFile   target = "file"
	toFolder target = "folder"
	toTable  target = "table"
)

// records is the number of records in a story's input. The records are the consecutive numbers starting at 1.
const records = 8

// story is one job, from its first command until its output is complete.
type story struct {
	*rapid.T
	user
	service
	lab     *lab
	dir     string
	counts  *tally
	isLocal bool
	targets []target
	to      target
	table   *table

	id         string // the job's ID; empty until a command has printed it
	isComplete bool
	wasStopped bool
	isCutOff   bool // a kill may have left a commit unfinished
	strangers  int  // how many rows other jobs have added
}

// interludes are the steps that may come between two attempts.
var interludes = []struct {
	percent    int
	isPossible func(*story) bool
	take       func(*story)
}{
	{20, func(s *story) bool { return s.to != toFile && !s.isCutOff }, (*story).appendAnotherJob},
	{15, func(s *story) bool { return s.key != "" && s.id != "" }, (*story).misuseKey},
	{10, func(s *story) bool { return s.id != "" && !s.isComplete }, (*story).startOver},
}

func (s *story) run() {
	s.begin()
	for troubles := pick(s.T, 1, 1, 2, 2, 3, 4); !s.isComplete; troubles-- {
		var planned *stop
		if troubles > 0 {
			planned = s.drawTrouble()
		}
		s.goOn(planned)
		s.cureFaults(troubles <= 1)
		s.changeSurroundings()
		for _, step := range interludes {
			if step.isPossible(s) && chance(s.T, step.percent) {
				step.take(s)
			}
		}
	}
	s.counts.add("job", s.code.name, "to a "+string(s.to))
}

// drawTrouble makes a record fail, or returns a way to stop the next attempt, or both.
func (s *story) drawTrouble() *stop {
	missing := slices.DeleteFunc(allRecords(), func(id int) bool { return s.answers[id] != nil })
	fails := len(missing) > 0 && chance(s.T, 55)
	if fails {
		s.addFault(pick(s.T, missing...), pick(s.T, faults...))
	}
	if s.isHasty() || fails && chance(s.T, 70) {
		return nil
	}
	planned := pick(s.T, slices.DeleteFunc(slices.Clone(stops), func(p stop) bool { return s.isLocal && p.needsCluster })...)
	if planned.after = below(s.T, len(missing)); planned.usesWire {
		planned.after = below(s.T, map[target]int{toFile: 2, toFolder: 24, toTable: 140}[s.to])
	}
	return &planned
}

// goOn starts or continues the job. If a command is refused, it follows the advice in the error. If no fault or
// stop is planned, the job must then be complete.
func (s *story) goOn(planned *stop) {
	name, args := s.nextCommand()
	r := s.attempt(args, planned)
	for followed := map[string]bool{}; r.refusal() != nil; r = s.attempt(args, planned) {
		kind := r.refusal().GetKind()
		if followed[kind] {
			s.Fatalf("the advice of %s leads in a circle", kind)
		}
		followed[kind] = true
		s.counts.add(name, "refused with "+kind)
		name, args = "advice", s.advice(r)
	}
	// After a kill during a commit, a retry only finishes that commit. Any records that the commit lacks need a
	// second retry.
	onlyCommitted := s.isCutOff && r.summary.GetJob().GetState() == pb.JobState_JOB_STATE_PARTIAL
	wasComplete := s.wasStopped && strings.Contains(r.stderr, "is complete")
	isPartial := r.summary.GetJob().GetState() == pb.JobState_JOB_STATE_PARTIAL // the status is 0 within --max-bad
	if s.isComplete = r.status == 0 && !isPartial || wasComplete; !s.isComplete && !r.hadTrouble && !onlyCommitted {
		s.Fatalf("%s has status %d without a cause", name, r.status)
	}
	s.isCutOff = s.isCutOff && !onlyCommitted
	s.counts.add(name, fmt.Sprint("status ", r.status))
	if s.checkOutput(); s.isComplete && chance(s.T, 50) {
		s.repeatAfterSuccess()
	}
}

// advice returns the command that a refusal suggests. It fails the test if the refusal is not justified.
func (s *story) advice(r result) []string {
	n := r.refusal()
	if n.GetKind() != "started_once" || !s.wasStopped {
		s.Fatalf("there is no reason for the refusal %s", n.GetKind())
	}
	remedy := n.GetRemedies()[0]
	return slices.Concat(remedy.GetCommand()[1:], remedy.GetFlags(), flagsOf(s.unsent))
}

// inVain runs a command that must do nothing. It checks that the command makes no call to the test service, and
// leaves the output as it is.
func (s *story) inVain(name string, args []string) result {
	before := fmt.Sprint(s.read())
	r := s.attempt(args, nil)
	if r.calls > 0 || fmt.Sprint(s.read()) != before {
		s.Fatalf("%s has made calls, or has changed the output", name)
	}
	s.counts.add(name, "did nothing")
	return r
}

func (s *story) repeatAfterSuccess() {
	s.changeSurroundings()
	name, args := s.nextCommand()
	r, want := s.inVain(name+" after success", args), 0
	if slices.Contains(args, s.id) {
		want = 1
	}
	if r.status != want || !strings.Contains(r.stderr, "complete") {
		s.Fatalf("%s after success has status %d, want %d and the word complete", name, r.status, want)
	}
}

func (s *story) misuseKey() {
	writeFile(filepath.Join(s.dir, "other.txt"), "1\n")
	r := s.inVain("another job with the key", s.wholeCommand("other.txt"))
	if n := r.refusal(); r.status == 0 || n.GetKind() != "key_taken" || n.GetValues()["job"] != s.id {
		s.Fatalf("another job with the key has status %d and the refusal %q", r.status, n.GetKind())
	}
}

// appendAnotherJob runs another job that adds a row, which must stay in the output. The row's ID is higher than
// the records' IDs.
func (s *story) appendAnotherJob() {
	s.strangers++
	query := fmt.Sprintf("SELECT %d::BIGINT AS id, 0::BIGINT AS answer%s FROM input LIMIT 1", records+s.strangers, s.code.moreColumns)
	// Run in another directory, so that the story's job stays the newest job in its own directory.
	s.workDir = s.lab.root
	if r := s.attempt(slices.Concat(s.verb(), []string{query, s.spell("in.txt")}, s.outputFlags()), nil); r.status != 0 {
		s.Fatalf("another job can't append")
	}
	s.workDir = s.dir
	s.checkOutput()
	s.counts.add("another job appends")
}

// startOver completes the output with a new job. It then checks that a retry of the first job is refused as stale.
func (s *story) startOver() {
	s.cureFaults(true)
	_, stale := s.commandWithID()
	s.key, s.id, s.answers, s.firstZone = "", "", map[int][]string{}, s.zone
	if s.overwrites = s.isCutOff || len(s.read()) > s.strangers || chance(s.T, 30); s.overwrites {
		s.strangers = 0
	}
	if s.isComplete = s.attempt(s.wholeCommand("in.txt"), nil).status == 0; !s.isComplete {
		s.Fatalf("a new job can't complete the output")
	}
	s.checkOutput()
	if r := s.inVain("a stale retry", stale); r.status == 0 && !strings.Contains(r.stderr, "is complete") {
		s.Fatalf("a stale retry is not refused")
	}
}

// read returns the output's rows.
func (s *story) read() (rows []seenRow) {
	if s.to == toTable {
		rows, _, err := s.table.read()
		return must.Get(rows, err)
	}
	files := filesBelow(filepath.Join(s.dir, lake))
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if dataFile.MatchString(name) {
			rows = append(rows, must.Get(parseRows(files[name]))...)
		}
	}
	return rows
}

// checkOutput checks that no record appears twice in the output, and that each record has an answer that the test
// service really gave. The rows of other jobs must be present. If the job is complete, all of its records must be
// present too.
func (s *story) checkOutput() {
	if s.isCutOff = s.isCutOff && !s.isComplete; s.isCutOff && s.to == toFolder {
		return // skip a folder that is marked as unfinished; TestFolder covers that case
	}
	rows, expected := s.read(), 0
	hour := fmt.Sprint(time.Unix(0, 0).In(must.Get(time.LoadLocation(s.firstZone))).Hour())
	s.Logf("the output: %v", rows)
	for id := 1; id <= records+s.strangers; id++ {
		own := slices.DeleteFunc(slices.Clone(rows), func(r seenRow) bool { return fmt.Sprint(r["id"]) != fmt.Sprint(id) })
		expected += len(own)
		switch isStranger := id > records; {
		case len(own) > 1, len(own) == 0 && (s.isComplete || isStranger):
			s.Fatalf("the output has record %d %d times", id, len(own))
		case len(own) == 0, isStranger:
		case !slices.Contains(s.answers[id], fmt.Sprint(own[0]["answer"])):
			s.Fatalf("record %d has an answer that is not its own", id)
		case s.code.moreColumns != "" && fmt.Sprint(own[0]["h"]) != hour:
			s.Fatalf("record %d lacks the job's first time zone, %s", id, s.firstZone)
		}
	}
	if len(rows) > expected {
		s.Fatalf("the output has rows that no job has meant")
	}
}

func allRecords() (ids []int) {
	for i := range records {
		ids = append(ids, i+1)
	}
	return ids
}

// begin generates a random job, and writes its files.
func (s *story) begin() {
	s.service = service{answers: map[int][]string{}, faults: map[int]*fault{}}
	s.drawUser()
	s.to = pick(s.T, s.targets...)
	var input strings.Builder
	for _, id := range allRecords() {
		fmt.Fprintln(&input, id)
	}
	writeFile(filepath.Join(s.dir, "in.txt"), input.String())
	must.Do(os.Mkdir(filepath.Join(s.dir, lake), 0o755))
	must.Do(os.Mkdir(filepath.Join(s.dir, "elsewhere"), 0o755))
	must.Do(os.Symlink(".", filepath.Join(s.dir, "link")))
	s.editCode()
}
