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

	"github.com/jackc/pgx/v5"
	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// This file runs an incremental job several times, with random events between the runs (incremental_events_test.go).
// After each successful run, the output must equal DuckDB's result over the records that the model counts as processed.
// When a run is refused or leaves files out, the test applies a remedy from the run's note, as a user would, and runs
// again.

func TestIncremental_MatchesModelLocally(t *testing.T) {
	checkInParallel(t, func(env *testEnvironment, counts *outcomeCounter) func(*rapid.T, string) {
		env.tripwire.watchesFiles = true
		env.startPython()
		return func(t *rapid.T, dir string) {
			(&incrementalSequence{T: t, env: env, dir: dir, outcomeCounts: counts}).run()
		}
	})
}

func TestIncremental_MatchesModelOnCluster(t *testing.T) {
	checkInParallel(t, func(env *testEnvironment, counts *outcomeCounter) func(*rapid.T, string) {
		env.startPython()
		bucket := env.startBucketWithTripwire()
		conn, database := env.startPostgres()
		env.startCluster()
		return func(t *rapid.T, dir string) {
			(&incrementalSequence{
				T: t, env: env, dir: dir, outcomeCounts: counts, bucket: bucket, postgresConn: conn, postgresAddress: database,
			}).run()
		}
	})
}

// incrementalJob is a job that is run again and again with --incremental.
type incrementalJob struct {
	name            string
	query           string
	program         string // if set, it replaces the query and does the same work on JSON
	outputKeyColumn string // the key of the output, if that is a table
	policy          changedFilePolicy
	extraFlags      []string
}

func (j incrementalJob) hasGroupBy() bool { return strings.Contains(j.query, "GROUP BY") }
func (j incrementalJob) isStateful() bool {
	return j.hasGroupBy() || strings.Contains(j.query, "DISTINCT")
}

// alwaysTrueCondition is a condition that every query contains. The test edits it to change a query's text without
// changing the result.
const alwaysTrueCondition = "id > 0"

var incrementalJobs = []incrementalJob{
	{name: "filter", query: "SELECT id, shop, n FROM input WHERE n % 4 > 0 AND id > 0"},
	{name: "partitions", query: "SELECT id, shop, n FROM input WHERE id > 0", extraFlags: []string{"--partition-by=shop"}},
	{name: "upsert", query: "SELECT id, shop, n FROM input WHERE id > 0", outputKeyColumn: "id", policy: upsertByID},
	{
		name: "file by file", query: "SELECT id, n FROM input WHERE id > 0", policy: replaceOutputFile,
		extraFlags: []string{"--output-name={name}.parquet"},
	},
	{name: "program", query: "FROM input", program: "cat", extraFlags: []string{"--batch=1MB", "--command-output=json"}},
	{
		name: "totals", query: "SELECT shop, sum(n)::BIGINT AS total, count(*) AS sales, max(id) AS latest FROM input WHERE id > 0 GROUP BY ALL",
		outputKeyColumn: "shop",
	},
	{
		name: "windows", query: "SELECT time_bucket(INTERVAL 1 HOUR, ts) AS start, (1000 * avg(n))::BIGINT AS mean FROM input WHERE id > 0 GROUP BY ALL",
		outputKeyColumn: "start",
	},
	{name: "distinct", query: "SELECT DISTINCT shop, n % 3 AS size FROM input WHERE id > 0"},
}

// incrementalSequence is one incremental job and its series of runs.
type incrementalSequence struct {
	*rapid.T
	incrementalModel
	incrementalJob
	env           *testEnvironment
	dir           string
	outcomeCounts *outcomeCounter

	// The servers of an incremental sequence on a cluster.
	bucket          *storetest.Bucket
	postgresConn    *pgx.Conn
	postgresAddress string

	projectDir       string // the folder with a local routine's input and output
	storePath        string // the --store, relative to the project; empty for the user's state folder
	bookmarkKey      string // the value of --key
	inputFormat      string // the input's format
	outputFormat     string
	outputName       string
	writesToTable    bool
	lastSerial       int          // the last number that was used for a unique name or ID
	expectedRefusals []*note.Kind // the next run must be refused with one of these kinds of notes
}

func (s *incrementalSequence) isLocal() bool   { return s.bucket == nil }
func (s *incrementalSequence) nextSerial() int { s.lastSerial++; return s.lastSerial }

// newUniqueName returns a name that no other sequence has.
func (s *incrementalSequence) newUniqueName() string {
	return fmt.Sprint(filepath.Base(s.dir), "_", s.nextSerial())
}

func (s *incrementalSequence) run() {
	s.setUp()
	s.addInputFile()
	for range pickRandom(s.T, 2, 3, 3, 4) {
		for range pickRandom(s.T, 0, 1, 1, 2, 2, 3) {
			s.applyRandomEvent(inputFileEvents)
		}
		if len(s.processedSalesByFile) > 0 && percentChance(s.T, 35) {
			s.applyRandomEvent(disruptiveEvents)
		}
		s.runAndApplyRemedies()
	}
	s.outcomeCounts.increment("job", s.name)
}

// setUp picks the job, its formats and its locations. Only the cluster tests have PostgreSQL, which an upsert needs.
func (s *incrementalSequence) setUp() {
	s.incrementalJob = pickRandom(s.T, slices.DeleteFunc(slices.Clone(incrementalJobs), func(c incrementalJob) bool {
		return s.isLocal() && c.policy == upsertByID
	})...)
	s.writesToTable = s.policy == upsertByID || !s.isLocal() && s.extraFlags == nil && percentChance(s.T, 60)
	s.inputFormat, s.outputFormat = pickRandom(s.T, "csv", "jsonl"), pickRandom(s.T, "parquet", "csv", "json")
	if s.program != "" {
		s.inputFormat = "jsonl"
	}

	s.projectDir, s.outputName, s.filesByName = filepath.Join(s.dir, "the project"), s.newUniqueName(), map[string]*inputFile{}
	if s.isLocal() {
		s.storePath = pickRandom(s.T, "", "state", "../state")
	}
	if percentChance(s.T, 20) {
		s.bookmarkKey = s.newUniqueName()
	}

	must.Do(os.MkdirAll(filepath.Join(s.projectDir, "in"), 0o755))
	s.resetProgress()
}

func (s *incrementalSequence) destination() destination {
	switch {
	case s.writesToTable:
		return &postgresTable{conn: s.postgresConn, address: s.postgresAddress, name: s.outputName}
	case !s.isLocal():
		return s.env.newBucketFolder(s.bucket, s.outputName)
	}
	path := filepath.Join(s.projectDir, s.outputName)
	return &folderDestination{env: s.env, operationsPerCommit: 30, readFiles: func() map[string]string { return readFileTree(path) }}
}

// prepareCommand returns the sequence's command line. It picks at random among equivalent ways to spell the paths.
func (s *incrementalSequence) prepareCommand(flags []string) commandRequest {
	c := commandRequest{Dir: pickRandom(s.T, s.projectDir, s.projectDir, s.dir, filepath.Join(s.projectDir, "in"))}
	link := filepath.Join(s.dir, s.newUniqueName())
	must.Do(os.Symlink(s.projectDir, link))
	spell := func(name string) string {
		path := filepath.Join(s.projectDir, name)
		relative := must.Get(filepath.Rel(c.Dir, path))
		return pickRandom(s.T, relative, "./"+relative, path, filepath.Join(link, name))
	}

	var input, output string
	if s.isLocal() {
		c.Args, input, output = []string{"run"}, spell("in"), spell(s.outputName)+"/"
	} else {
		c.Args, input, output = []string{"submit", "--wait"}, s.bucket.URL(s.inputPath("")), s.destination().outputLocation()
	}

	option := func(applies bool, flag string) {
		if applies {
			c.Args = append(c.Args, flag)
		}
	}
	option(s.program == "", "--sql="+s.query)
	option(s.program != "", "--command="+s.program)
	option(s.storePath != "", "--store="+spell(s.storePath))
	option(s.bookmarkKey != "", "--key="+s.bookmarkKey)
	option(!s.writesToTable && s.extraFlags == nil, "--output-format="+s.outputFormat)
	option(percentChance(s.T, 40), pickRandom(s.T, "--retries=5", "--timeout=1h", "--max-bad=3", "-j1", "-q"))
	if s.writesToTable && s.outputKeyColumn != "" {
		output += "&key=" + s.outputKeyColumn
	}

	inputs := []string{input + pickRandom(s.T, "", "/", "/*", "/**")}
	// Sometimes list each file, as if the shell had expanded a pattern.
	if percentChance(s.T, 20) {
		inputs = nil
		for _, name := range s.fileNames() {
			inputs = append(inputs, input+"/"+name)
		}
	}

	c.Args = slices.Concat(c.Args, s.extraFlags, flags, []string{"--incremental", "-o", output}, inputs)
	s.Logf("in %s: millrace %q", c.Dir, c.Args)
	return c
}

// runAndApplyRemedies runs the job, and follows the advice in its errors until it succeeds. Sometimes it stops early,
// and leaves changed files for a later run.
func (s *incrementalSequence) runAndApplyRemedies() {
	var flags, followed []string
	for advice := s.runAndCheck(nil); advice != nil; advice = s.runAndCheck(flags) {
		if slices.Contains(followed, advice.GetKind()) {
			s.Fatalf("the advice of %s leads in a circle", advice.GetKind())
		}
		if followed = append(followed, advice.GetKind()); s.canPostponeRemedy() && percentChance(s.T, 20) {
			return
		}
		// Keep the earlier remedies' flags only while runs are still being refused.
		if s.expectedRefusals == nil {
			flags = nil
		}
		flags = append(flags, s.applyRemedy(advice)...)
	}
}

// canPostponeRemedy reports whether further events may happen before the user follows the advice.
func (s *incrementalSequence) canPostponeRemedy() bool {
	return s.expectedRefusals == nil && len(s.possibleDuplicateFiles()) == 0
}

// pickRemedy returns the first remedy of a note, which is the safest, and sometimes another one.
func pickRemedy(t *rapid.T, n *pb.Note) *pb.Remedy {
	if percentChance(t, 40) {
		return pickRandom(t, n.GetRemedies()...)
	}
	return n.GetRemedies()[0]
}

// applyRemedy applies one of the remedies that a note suggests, and returns the extra flags for the next run.
func (s *incrementalSequence) applyRemedy(n *pb.Note) []string {
	remedy := pickRemedy(s.T, n)
	// A replacement also reads the skipped files of the same run, and the model doesn't know which those are.
	if s.hasSkippedChange && slices.Contains(remedy.GetFlags(), ifChangedReplaceFlag) {
		remedy = n.GetRemedies()[1]
	}

	s.outcomeCounts.increment("advice", n.GetKind(), remedy.GetText())
	switch s.expectedRefusals = nil; {
	case remedy.GetDeletesData():
		s.resetProgress()
	case !remedy.GetNeedsValue():
		// Expect another refusal, because the saved state was computed with the old query.
		if n.GetKind() == note.QueryChanged.Name && s.isStateful() {
			s.expectedRefusals = []*note.Kind{note.CarriedDiffers}
		}
	// Switch to a new output. A key belongs to its output, so use a new key too.
	default:
		if s.outputName = s.newUniqueName(); s.bookmarkKey != "" {
			s.bookmarkKey = s.newUniqueName()
		}
		s.resetProgress()
		return nil
	}
	return remedy.GetFlags()
}

// runAndCheck runs the job once, and checks its status and output against the model. Sometimes a killed run, or two
// concurrent runs, come first. If the run fails, it returns the note that explains why.
func (s *incrementalSequence) runAndCheck(flags []string) *pb.Note {
	if s.expectedRefusals != nil {
		return s.runExpectingRefusal(flags)
	}
	if percentChance(s.T, killPercent) {
		s.runAndKill(flags)
	} else if percentChance(s.T, 5) {
		s.runTwoConcurrently(flags)
	}

	// Run the job, and apply the same run to the model, with the policy that the flags select.
	result, policy := s.runMillrace(flags), s.policy
	switch {
	case slices.Contains(flags, ifChangedReplaceFlag):
		policy = replaceChangedRows
	case slices.Contains(flags, ifChangedAddFlag) && policy == deferChangedFile && !s.hasGroupBy():
		policy = addChangedRows
	case slices.Contains(flags, ifChangedSkipFlag) && policy == deferChangedFile:
		policy = skipChangedFile
	}
	s.resolvePossibleDuplicates(slices.Contains(flags, ifChangedAddFlag), slices.Contains(flags, ifChangedSkipFlag))
	s.applyRun(policy)

	// The run must exit with status 1 and a note exactly if it has left files for the user to decide on.
	waiting := result.findNote(note.ChangedFiles, note.ChangedReplaceable, note.ChangedInTotals, note.MayRepeat)
	left := len(s.changedFiles()) + len(s.possibleDuplicateFiles())
	if want := min(left, 1); result.Status != want || (waiting == nil) != (want == 0) {
		s.Fatalf("the run has status %d and the note %q, and %d files are left", result.Status, waiting.GetKind(), left)
	}

	s.checkOutput()
	s.outcomeCounts.increment("run", fmt.Sprint("status ", result.Status))
	return waiting
}

// runExpectingRefusal runs the job, and checks that it is refused and changes nothing. Adding --append must make no
// difference.
func (s *incrementalSequence) runExpectingRefusal(flags []string) *pb.Note {
	before := s.destination().snapshot()
	o := s.runMillrace(append(pickRandom(s.T, nil, []string{"--append"}), flags...))
	refusal := o.findNote(s.expectedRefusals...)
	if o.Status <= 0 || refusal == nil {
		s.Fatalf("the run has status %d, and lacks the note %s", o.Status, s.expectedRefusals[0].Name)
	}
	if !maps.Equal(before, s.destination().snapshot()) {
		s.Fatalf("the refused run has changed the output")
	}
	s.outcomeCounts.increment("run", "refused")
	return refusal
}

func (s *incrementalSequence) runMillrace(flags []string) commandResult {
	defer s.keepPartialFilesFresh()()
	o := s.env.ensureShell().runCommand(s.prepareCommand(flags))
	s.Logf("status %d: %s", o.Status, o.Stderr)
	return o
}

// findNote returns the command's note that has one of the given kinds, or nil.
func (r commandResult) findNote(kinds ...*note.Kind) *pb.Note {
	summary := r.summary()
	for _, n := range slices.Concat(summary.GetJob().GetFailure().GetNotes(), summary.GetJob().GetNotes(),
		[]*pb.Note{summary.GetRefusal()}) {
		if slices.ContainsFunc(kinds, func(k *note.Kind) bool { return k.Name == n.GetKind() }) {
			return n
		}
	}
	return nil
}

// runAndKill kills a run, or its worker, before an operation on the output or the store. The model can't tell whether
// that run has committed. So until the next run, only events whose effect is the same in both cases may happen.
func (s *incrementalSequence) runAndKill(flags []string) {
	stopWriting := s.keepPartialFilesFresh()
	c, n, shell := s.prepareCommand(flags), 1+randomIntBelow(s.T, 3*s.destination().maxWriteOperations()/2), s.env.ensureShell()
	victim := s.env.worker
	if s.isLocal() {
		victim = shell
	}

	killed, ended := s.env.runWithTripwire(shell, c, victim, n, s.dir)
	if killed && !s.isLocal() && percentChance(s.T, 50) {
		s.env.restartCluster()
	} else if killed && !s.isLocal() {
		s.env.restartWorker()
	}

	s.Logf("with a kill before operation %d: %s", n, (<-ended).Stderr)
	stopWriting()

	if !killed {
		return
	}
	if s.outcomeCounts.increment("kill"); s.isLocal() {
		shell.killAndWait()
	}
	if flags == nil && percentChance(s.T, 60) {
		s.applyRandomEvent(eventsAfterKill)
	}
}

// runTwoConcurrently starts two runs at once. Either may be refused.
func (s *incrementalSequence) runTwoConcurrently(flags []string) {
	defer s.keepPartialFilesFresh()()
	first, second, other := s.prepareCommand(flags), s.prepareCommand(flags), s.env.startTestBinary("shell")
	defer other.killAndWait()
	// Warm up the other shell, so that both are equally fast.
	other.runCommand(commandRequest{Dir: s.dir, Args: []string{"run", "SELECT 1"}})

	ended := make(chan commandResult)
	go func() { ended <- other.runCommand(second) }()
	a, b := s.env.ensureShell().runCommand(first), <-ended
	if s.Logf("at once: %s\nand: %s", a.Stderr, b.Stderr); min(a.Status, b.Status) < 0 {
		s.Fatalf("one of two runs has crashed or hangs")
	}
	s.outcomeCounts.increment("two runs at once", fmt.Sprint("status ", min(a.Status, b.Status), " and ", max(a.Status, b.Status)))
}

// checkOutput compares the output with DuckDB's result over all records that the runs have processed.
func (s *incrementalSequence) checkOutput() {
	text := func(rows []observedRow) string {
		var lines []string
		for _, row := range rows {
			lines = append(lines, fmt.Sprint(row))
		}
		slices.Sort(lines)
		return strings.Join(lines, "\n")
	}

	seen, _, err := s.destination().readRows()
	if got, want := text(seen),
		text(must.Get(s.env.callPythonTool("as_text", s.queryOverProcessedSales(s.query)))); err != nil || got != want {
		s.Logf("error: %v\ngot\n%s\nwant\n%s\nfrom %q", err, got, want, slices.Sorted(maps.Keys(s.destination().snapshot())))
		s.Fatalf("the output differs from DuckDB's answer")
	}
}
