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

	"github.com/jackc/pgx/v5"
	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

func TestRoutinesOnOneMachine(t *testing.T) {
	inLanes(t, func(l *lab, counts *tally) func(*rapid.T, string) {
		l.wire.watchesFiles = true
		l.startPython()
		return func(t *rapid.T, dir string) { (&routine{T: t, lab: l, dir: dir, counts: counts}).run() }
	})
}

func TestRoutinesOnACluster(t *testing.T) {
	inLanes(t, func(l *lab, counts *tally) func(*rapid.T, string) {
		l.startPython()
		bucket := l.startWiredBucket()
		conn, database := l.startPostgres()
		l.startCluster()
		return func(t *rapid.T, dir string) {
			(&routine{T: t, lab: l, dir: dir, counts: counts, bucket: bucket, conn: conn, database: database}).run()
		}
	})
}

// chore is a job that is run again and again with --incremental.
type chore struct {
	name    string
	query   string
	program string // if set, it replaces the query and does the same work on JSON
	key     string // the key of the output, if that is a table
	policy  policy
	flags   []string
}

func (c chore) hasTotals() bool { return strings.Contains(c.query, "GROUP BY") }
func (c chore) hasState() bool  { return c.hasTotals() || strings.Contains(c.query, "DISTINCT") }

// anyID is a condition that every query contains. The test edits it to change a query's text without changing the
// answer.
const anyID = "id > 0"

var chores = []chore{
	{name: "filter", query: "SELECT id, shop, n FROM input WHERE n % 4 > 0 AND id > 0"},
	{name: "partitions", query: "SELECT id, shop, n FROM input WHERE id > 0", flags: []string{"--partition-by=shop"}},
	{name: "upsert", query: "SELECT id, shop, n FROM input WHERE id > 0", key: "id", policy: upserts},
	{name: "file by file", query: "SELECT id, n FROM input WHERE id > 0", policy: replaces, flags: []string{"--output-name={name}.parquet"}},
	{name: "program", query: "FROM input", program: "cat", flags: []string{"--batch=1MB", "--command-output=json"}},
	{name: "totals", query: "SELECT shop, sum(n)::BIGINT AS total, count(*) AS sales, max(id) AS latest FROM input WHERE id > 0 GROUP BY ALL", key: "shop"},
	{name: "windows", query: "SELECT time_bucket(INTERVAL 1 HOUR, ts) AS start, (1000 * avg(n))::BIGINT AS mean FROM input WHERE id > 0 GROUP BY ALL", key: "start"},
	{name: "distinct", query: "SELECT DISTINCT shop, n % 3 AS size FROM input WHERE id > 0"},
}

// routine is one incremental job with its runs.
type routine struct {
	*rapid.T
	inbox
	chore
	lab    *lab
	dir    string
	counts *tally

	// The servers of a routine on a cluster.
	bucket   *storetest.Bucket
	conn     *pgx.Conn
	database string

	project      string // the folder with a local routine's input and output
	store        string // the --store, relative to the project; empty for the user's state folder
	bookmark     string // the value of --key
	format       string // the input's format
	outputFormat string
	outputName   string
	toTable      bool
	serial       int          // the last number that was used for a unique name or ID
	obstacles    []*note.Kind // the next run must be refused with one of these kinds of notes
}

func (r *routine) isLocal() bool { return r.bucket == nil }
func (r *routine) next() int     { r.serial++; return r.serial }

// newName returns a name that no other routine has.
func (r *routine) newName() string { return fmt.Sprint(filepath.Base(r.dir), "_", r.next()) }

func (r *routine) run() {
	r.begin()
	r.add()
	for range pick(r.T, 2, 3, 3, 4) {
		for range pick(r.T, 0, 1, 1, 2, 2, 3) {
			r.happen(deliveries)
		}
		if len(r.taken) > 0 && chance(r.T, 35) {
			r.happen(accidents)
		}
		r.catchUp()
	}
	r.counts.add("job", r.name)
}

func (r *routine) begin() {
	r.chore = pick(r.T, slices.DeleteFunc(slices.Clone(chores), func(c chore) bool { return r.isLocal() && c.policy == upserts })...)
	r.toTable = r.policy == upserts || !r.isLocal() && r.flags == nil && chance(r.T, 60)
	r.format, r.outputFormat = pick(r.T, "csv", "jsonl"), pick(r.T, "parquet", "csv", "json")
	if r.program != "" {
		r.format = "jsonl"
	}
	r.project, r.outputName, r.files = filepath.Join(r.dir, "the project"), r.newName(), map[string]*delivery{}
	if r.isLocal() {
		r.store = pick(r.T, "", "state", "../state")
	}
	if chance(r.T, 20) {
		r.bookmark = r.newName()
	}
	must.Do(os.MkdirAll(filepath.Join(r.project, "in"), 0o755))
	r.forget()
}

func (r *routine) destination() destination {
	switch {
	case r.toTable:
		return &table{conn: r.conn, address: r.database, name: r.outputName}
	case !r.isLocal():
		return r.lab.inBucket(r.bucket, r.outputName)
	}
	path := filepath.Join(r.project, r.outputName)
	return &folder{lab: r.lab, commit: 30, files: func() map[string]string { return filesBelow(path) }}
}

// command returns the routine's command line. It picks at random among equivalent ways to spell the paths.
func (r *routine) command(flags []string) command {
	c := command{Dir: pick(r.T, r.project, r.project, r.dir, filepath.Join(r.project, "in"))}
	link := filepath.Join(r.dir, r.newName())
	must.Do(os.Symlink(r.project, link))
	spell := func(name string) string {
		path := filepath.Join(r.project, name)
		relative := must.Get(filepath.Rel(c.Dir, path))
		return pick(r.T, relative, "./"+relative, path, filepath.Join(link, name))
	}
	var input, output string
	if r.isLocal() {
		c.Args, input, output = []string{"run"}, spell("in"), spell(r.outputName)+"/"
	} else {
		c.Args, input, output = []string{"submit", "--wait"}, r.bucket.URL(r.inputPath("")), r.destination().output()
	}
	option := func(applies bool, flag string) {
		if applies {
			c.Args = append(c.Args, flag)
		}
	}
	option(r.program == "", "--sql="+r.query)
	option(r.program != "", "--command="+r.program)
	option(r.store != "", "--store="+spell(r.store))
	option(r.bookmark != "", "--key="+r.bookmark)
	option(!r.toTable && r.flags == nil, "--output-format="+r.outputFormat)
	option(chance(r.T, 40), pick(r.T, "--retries=5", "--timeout=1h", "--max-bad=3", "-j1", "-q"))
	if r.toTable && r.key != "" {
		output += "&key=" + r.key
	}
	inputs := []string{input + pick(r.T, "", "/", "/*", "/**")}
	// Sometimes list each file, as if the shell had expanded a pattern.
	if chance(r.T, 20) {
		inputs = nil
		for _, name := range r.names() {
			inputs = append(inputs, input+"/"+name)
		}
	}
	c.Args = slices.Concat(c.Args, r.flags, flags, []string{"--incremental", "-o", output}, inputs)
	r.Logf("in %s: millrace %q", c.Dir, c.Args)
	return c
}

// catchUp runs the job, and follows the advice in its errors until it succeeds. Sometimes it stops early, and
// leaves changed files for a later run.
func (r *routine) catchUp() {
	var flags, followed []string
	for advice := r.try(nil); advice != nil; advice = r.try(flags) {
		if slices.Contains(followed, advice.GetKind()) {
			r.Fatalf("the advice of %s leads in a circle", advice.GetKind())
		}
		if followed = append(followed, advice.GetKind()); r.mayWait() && chance(r.T, 20) {
			return
		}
		// A flag has done its work once a run has accepted it.
		if r.obstacles == nil {
			flags = nil
		}
		flags = append(flags, r.follow(advice)...)
	}
}

// mayWait reports whether further events may happen before the user follows the advice.
func (r *routine) mayWait() bool { return r.obstacles == nil && len(r.repeats()) == 0 }

// pickRemedy returns the first remedy of a note, which is the safest, and sometimes another one.
func pickRemedy(t *rapid.T, n *pb.Note) *pb.Remedy {
	if chance(t, 40) {
		return pick(t, n.GetRemedies()...)
	}
	return n.GetRemedies()[0]
}

// follow applies one of the remedies that a note suggests, and returns the extra flags for the next run.
func (r *routine) follow(n *pb.Note) []string {
	remedy := pickRemedy(r.T, n)
	// A replacement also reads the skipped files of the same run, and the model doesn't know which those are.
	if r.hasSkipped && slices.Contains(remedy.GetFlags(), replacing) {
		remedy = n.GetRemedies()[1]
	}
	r.counts.add("advice", n.GetKind(), remedy.GetText())
	switch r.obstacles = nil; {
	case remedy.GetDeletesData():
		r.forget()
	case !remedy.GetNeedsValue():
		// Expect another refusal, because the saved state was computed with the old query.
		if n.GetKind() == note.QueryChanged.Name && r.hasState() {
			r.obstacles = []*note.Kind{note.CarriedDiffers}
		}
	// Switch to a new output. A key belongs to its output, so use a new key too.
	default:
		if r.outputName = r.newName(); r.bookmark != "" {
			r.bookmark = r.newName()
		}
		r.forget()
		return nil
	}
	return remedy.GetFlags()
}

// try runs the job once, and checks the rule in the package comment. If the run fails, it returns the note that
// says why.
func (r *routine) try(flags []string) *pb.Note {
	if r.obstacles != nil {
		return r.tryInVain(flags)
	}
	if chance(r.T, killPercent) {
		r.kill(flags)
	} else if chance(r.T, 5) {
		r.runTwice(flags)
	}
	o, p := r.execute(flags), r.policy
	switch {
	case slices.Contains(flags, replacing):
		p = corrects
	case slices.Contains(flags, addingAll) && p == leavesOut && !r.hasTotals():
		p = adds
	case slices.Contains(flags, skipping) && p == leavesOut:
		p = skips
	}
	r.decideRepeats(slices.Contains(flags, addingAll), slices.Contains(flags, skipping))
	r.take(p)
	waiting := o.note(note.ChangedFiles, note.ChangedReplaceable, note.ChangedInTotals, note.MayRepeat)
	left := len(r.changed()) + len(r.repeats())
	if want := min(left, 1); o.Status != want || (waiting == nil) != (want == 0) {
		r.Fatalf("the run has status %d and the note %q, and %d files are left", o.Status, waiting.GetKind(), left)
	}
	r.check()
	r.counts.add("run", fmt.Sprint("status ", o.Status))
	return waiting
}

// tryInVain runs the job, and checks that it is refused and changes nothing. Adding --append must make no
// difference.
func (r *routine) tryInVain(flags []string) *pb.Note {
	before := r.destination().snapshot()
	o := r.execute(append(pick(r.T, nil, []string{"--append"}), flags...))
	refusal := o.note(r.obstacles...)
	if o.Status <= 0 || refusal == nil {
		r.Fatalf("the run has status %d, and lacks the note %s", o.Status, r.obstacles[0].Name)
	}
	if !maps.Equal(before, r.destination().snapshot()) {
		r.Fatalf("the refused run has changed the output")
	}
	r.counts.add("run", "refused")
	return refusal
}

func (r *routine) execute(flags []string) outcome {
	defer r.keepWriting()()
	o := r.lab.readyShell().run(r.command(flags))
	r.Logf("status %d: %s", o.Status, o.Stderr)
	return o
}

// note returns the command's note that has one of the given kinds, or nil.
func (o outcome) note(kinds ...*note.Kind) *pb.Note {
	summary := o.summary()
	for _, n := range slices.Concat(summary.GetJob().GetFailure().GetNotes(), summary.GetJob().GetNotes(), []*pb.Note{summary.GetRefusal()}) {
		if slices.ContainsFunc(kinds, func(k *note.Kind) bool { return k.Name == n.GetKind() }) {
			return n
		}
	}
	return nil
}

// kill kills a run, or its worker, before an operation on the output or the store. The model can't tell whether
// that run has committed. So until the next run, only events whose effect is the same in both cases may happen.
func (r *routine) kill(flags []string) {
	stopWriting := r.keepWriting()
	c, n, shell := r.command(flags), 1+below(r.T, 3*r.destination().operations()/2), r.lab.readyShell()
	victim := r.lab.worker
	if r.isLocal() {
		victim = shell
	}
	killed, ended := r.lab.runOverWire(shell, c, victim, n, r.dir)
	if killed && !r.isLocal() && chance(r.T, 50) {
		r.lab.restartCluster()
	} else if killed && !r.isLocal() {
		r.lab.restartWorker()
	}
	r.Logf("with a kill before operation %d: %s", n, (<-ended).Stderr)
	stopWriting()
	if !killed {
		return
	}
	if r.counts.add("kill"); r.isLocal() {
		shell.stop()
	}
	if flags == nil && chance(r.T, 60) {
		r.happen(afterKills)
	}
}

// runTwice starts two runs at once. Either may be refused.
func (r *routine) runTwice(flags []string) {
	defer r.keepWriting()()
	first, second, other := r.command(flags), r.command(flags), r.lab.start("shell")
	defer other.stop()
	// Warm up the other shell, so that both are equally fast.
	other.run(command{Dir: r.dir, Args: []string{"run", "SELECT 1"}})
	ended := make(chan outcome)
	go func() { ended <- other.run(second) }()
	a, b := r.lab.readyShell().run(first), <-ended
	if r.Logf("at once: %s\nand: %s", a.Stderr, b.Stderr); min(a.Status, b.Status) < 0 {
		r.Fatalf("one of two runs has crashed or hangs")
	}
	r.counts.add("two runs at once", fmt.Sprint("status ", min(a.Status, b.Status), " and ", max(a.Status, b.Status)))
}

// check compares the output with DuckDB's answer over all records that the runs have processed.
func (r *routine) check() {
	text := func(rows []seenRow) string {
		var lines []string
		for _, row := range rows {
			lines = append(lines, fmt.Sprint(row))
		}
		slices.Sort(lines)
		return strings.Join(lines, "\n")
	}
	seen, _, err := r.destination().read()
	if got, want := text(seen), text(must.Get(r.lab.tool("as_text", r.overAll(r.query)))); err != nil || got != want {
		r.Logf("error: %v\ngot\n%s\nwant\n%s\nfrom %q", err, got, want, slices.Sorted(maps.Keys(r.destination().snapshot())))
		r.Fatalf("the output differs from DuckDB's answer")
	}
}
