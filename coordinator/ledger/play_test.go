package ledger_test

import (
	"bytes"
	"cmp"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	facts "github.com/millrace/millrace/api/factsv1"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

var update = flag.Bool("update", false, "write what the ledger does into the scripts")

// TestScripts runs the scripts in testdata. A line has a time and an event. The lines after it
// that start with > are the ledger's response.
func TestScripts(t *testing.T) {
	files, err := filepath.Glob("testdata/*.txt")
	if err != nil || len(files) == 0 {
		t.Fatalf("no scripts: %v", err)
	}
	for _, path := range files {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".txt"), func(t *testing.T) {
			script, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			got := act(t, string(script))
			if *update {
				if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
					t.Fatal(err)
				}
			} else if got != string(script) {
				t.Errorf("it went otherwise (see it with -update):\n%s", got)
			}
		})
	}
}

func act(t *testing.T, script string) string {
	p, out := newPlay(t), &strings.Builder{}
	defer func() {
		if t.Failed() {
			t.Log(out)
		}
	}()
	for line := range strings.Lines(script) {
		line = strings.TrimSpace(line)
		if strings.HasPrefix(line, ">") {
			continue
		}
		fmt.Fprintln(out, line)
		if line == "" || line[0] == '#' {
			continue
		}
		for _, said := range p.play(line) {
			fmt.Fprintln(out, ">  "+said)
		}
	}
	return out.String()
}

// play is the workers, the clients and the log of a script.
type play struct {
	t       *testing.T
	cfg     ledger.Config
	l       *ledger.Ledger
	replica *state.State // reads the log
	term    plan.Term
	at      plan.Time
	seed    uint64
	leases  map[string]*pb.Lease // by their batch, the last also without the attempt
	session map[plan.WorkerID]plan.SessionID
	asked   plan.RequestID
	said    []string
	wakes   bool // print the wake times
}

func newPlay(t *testing.T) *play {
	p := &play{t: t, cfg: ledger.DefaultConfig(), leases: map[string]*pb.Lease{}, session: map[plan.WorkerID]plan.SessionID{}}
	p.cfg.StandStill = 0 // scripts leave out ticks
	p.begin(state.New())
	return p
}

func (p *play) begin(s *state.State) {
	p.term++
	var err error
	if p.replica, err = state.Restore(s.Snapshot()); err != nil {
		p.t.Fatal(err)
	}
	p.l = ledger.New(p.cfg, s, 1, p.term, p.at)
}

// step passes an event to the ledger, prints the response, and checks that a replica that reads
// the log reaches the same state.
func (p *play) step(e ledger.Event) {
	p.seed++
	d := p.l.Step(p.at, p.seed, e)
	for _, f := range d.Facts {
		read, err := state.Decode(state.Encode(f))
		if err == nil {
			err = p.replica.Apply(read)
		}
		if err != nil {
			p.t.Fatalf("a replica can't follow: %v", err)
		}
	}
	if leader, other := p.l.State().Snapshot(), p.replica.Snapshot(); !bytes.Equal(leader, other) {
		p.t.Fatalf("a replica differs after %T:\n%q\n%q", e, leader, other)
	}
	for _, o := range append(slices.Clone(d.Orders), d.Promises...) {
		if s := p.say(o); s != "" {
			p.said = append(p.said, s)
		}
	}
	if p.wakes && d.Wake != plan.Never {
		p.said = append(p.said, fmt.Sprintf("wake at %v", time.Duration(d.Wake)))
	}
}

// args is a command with its arguments: those without a name, and the others.
type args struct {
	verb  string
	plain []string
	named map[string]string
}

func parse(words []string) args {
	a := args{verb: words[0], named: map[string]string{}}
	for _, w := range words[1:] {
		if name, value, ok := strings.Cut(w, "="); ok {
			a.named[name] = value
		} else {
			a.plain = append(a.plain, w)
		}
	}
	return a
}

func (a args) num(name string) int64 {
	n, _ := strconv.ParseInt(a.named[name], 10, 64)
	return n
}

func (a args) time(name string) time.Duration {
	d, _ := time.ParseDuration(a.named[name])
	return d
}

func (a args) list(name string) []string {
	if a.named[name] == "" {
		return nil
	}
	return strings.Split(a.named[name], ",")
}

func (a args) has(word string) bool { return slices.Contains(a.plain, word) }

// play does one line, and returns what the ledger did.
func (p *play) play(line string) []string {
	words := strings.Fields(line)
	d, err := time.ParseDuration(words[0])
	if err != nil {
		p.t.Fatalf("%q: %v", line, err)
	}
	p.at, p.said = max(p.at, plan.Time(d)), nil
	a := parse(words[1:])
	switch a.verb {
	case "config":
		p.configure(a)
	case "wakes":
		p.wakes = true
	case "restart": // another leader, that has read the log
		p.begin(p.replica)
	case "dead": // its session broke, and its port is closed
		w, s := p.worker(a)
		p.step(ledger.SessionLost{Worker: w, Session: s})
		p.step(ledger.WorkerPortClosed{Worker: w, Session: s})
	case "explain":
		for _, r := range p.l.Explain(p.job(a)) {
			p.said = append(p.said, r.String())
		}
	case "leases":
		for _, x := range p.l.Leases(p.job(a), 100, p.at) {
			p.said = append(p.said, fmt.Sprintf("%s has batch %d#%d for %v, usually %v, and will for %v", x.Worker, x.Batch, x.Attempt, x.Age, x.Usual, x.Left))
		}
	case "workers":
		p.sayWorkers()
	case "wanted":
		p.said = append(p.said, fmt.Sprintf("%d slots", p.l.Wanted(p.at)))
	case "job":
		p.said = append(p.said, p.describe(p.job(a)))
	case "result":
		p.sayDone(p.l.State().Job(p.job(a)).Result())
	case "letters":
		p.sayDone(&p.l.State().Job(p.job(a)).Letters)
	default:
		p.step(p.event(a))
	}
	return p.said
}

func (p *play) configure(a args) {
	c := &p.cfg
	for name := range a.named {
		switch name {
		case "target":
			c.Sizes.Target = a.time(name)
		case "min":
			c.Sizes.Min, c.Sizes.MinRecords = a.num(name), a.num(name)
		case "max":
			c.Sizes.Max, c.Sizes.MaxRecords = a.num(name), a.num(name)
		case "first":
			c.Sizes.First, c.Sizes.FirstRecords = a.num(name), a.num(name)
		case "fanin":
			c.MergeFanIn, c.MergeBytes = int(a.num(name)), 1
		case "unread":
			c.UnreadBytes = a.num(name)
		case "inline":
			c.InlineBytes = int(a.num(name))
		case "lone":
			c.LoneBytes = a.num(name)
		case "exchange":
			c.Sizes.Exchange = a.num(name)
		case "carry":
			c.MaxInline = int(a.num(name))
		case "alone":
			c.LoneWorker = true
		case "quota":
			c.Quotas = map[string]int{}
			for _, q := range a.list(name) {
				user, n, _ := strings.Cut(q, ":")
				c.Quotas[user], _ = strconv.Atoi(n)
			}
		case "others":
			c.DefaultQuota = int(a.num(name))
		case "keep":
			c.KeepJobs = int(a.num(name))
		case "jobs":
			c.MaxJobs = int(a.num(name))
		case "held":
			c.MaxHeld = a.num(name)
		case "wait":
			c.WaitForWorker = a.time(name)
		case "batchtime":
			c.MaxBatchTime = a.time(name)
		case "plantime":
			c.PlanTime = a.time(name)
		case "lease":
			c.Fleet.Lease, c.Fleet.Gone, c.Fleet.Heartbeat = a.time(name), a.time(name), a.time(name)/2
		case "still":
			c.StandStill = a.time(name)
		default:
			p.t.Fatalf("config knows no %s", name)
		}
	}
	p.term = 0
	p.begin(state.New())
}

func (p *play) job(a args) plan.JobID {
	n, err := strconv.ParseUint(a.plain[0], 10, 64)
	if err != nil {
		p.t.Fatalf("%s %v: %v", a.verb, a.plain, err)
	}
	return plan.JobID(n)
}

func (p *play) worker(a args) (plan.WorkerID, plan.SessionID) {
	w := plan.WorkerID(a.plain[0])
	return w, p.session[w]
}

func (p *play) lease(name string) *pb.Lease {
	x := p.leases[name]
	if x == nil {
		p.t.Fatalf("no lease %s was granted", name)
	}
	return x
}

func (p *play) ask() plan.RequestID {
	p.asked++
	return p.asked
}

// event makes the event that a command stands for.
func (p *play) event(a args) ledger.Event {
	switch a.verb {
	case "submit":
		return p.submitted(a)
	case "arriving":
		return ledger.FileArriving{Job: p.job(a)}
	case "uploaded":
		return ledger.FilesUploaded{Request: p.ask(), Job: p.job(a)}
	case "cancel":
		return ledger.JobCancelled{Request: p.ask(), Job: p.job(a), Reason: a.named["reason"]}
	case "pause", "resume":
		return ledger.JobPaused{Request: p.ask(), Job: p.job(a), Paused: a.verb == "pause"}
	case "forget":
		return ledger.LettersDropped{Request: p.ask(), Job: p.job(a)}
	case "remove":
		return ledger.JobRemoved{Request: p.ask(), Job: p.job(a)}
	case "again":
		return ledger.JobRetried{Request: p.ask(), Job: p.job(a), Spec: []byte(a.named["spec"])}
	case "sent":
		return ledger.ResultSent{Job: p.job(a), To: plan.Position(a.num("to"))}
	case "consume":
		return ledger.ResultConsumed{Job: p.job(a), To: plan.Position(a.num("to"))}
	case "packed":
		r := plan.Range{Job: p.job(a), Stage: int(a.num("stage")), From: plan.Position(a.num("from")), To: plan.Position(a.num("to"))}
		return ledger.OutputPacked{Range: r, Object: a.named["as"], Data: []byte(cmp.Or(a.named["of"], string(p.l.State().Job(r.Job).Inline(r))))}
	case "cordon", "uncordon":
		return ledger.WorkersCordoned{Request: p.ask(), Workers: workerIDs(a.plain), Cordoned: a.verb == "cordon"}
	case "empty":
		return ledger.WorkersDrained{Workers: workerIDs(a.plain), Within: a.time("within")}
	case "tick":
		return ledger.Ticked{}
	}
	return p.workerEvent(a)
}

func workerIDs(names []string) (list []plan.WorkerID) {
	for _, n := range names {
		list = append(list, plan.WorkerID(n))
	}
	return list
}

var opinions = map[string]pb.GossipOpinion{
	"alive": pb.GossipOpinion_GOSSIP_OPINION_ALIVE, "suspect": pb.GossipOpinion_GOSSIP_OPINION_SUSPECT, "dead": pb.GossipOpinion_GOSSIP_OPINION_DEAD, "left": pb.GossipOpinion_GOSSIP_OPINION_LEFT, "unknown": pb.GossipOpinion_GOSSIP_OPINION_UNSPECIFIED,
}

func (p *play) workerEvent(a args) ledger.Event {
	w, s := p.worker(a)
	switch a.verb {
	case "attach":
		return p.attached(a)
	case "credit":
		n, _ := strconv.Atoi(a.plain[1])
		return ledger.CreditGranted{Worker: w, Session: s, Leases: n, Ahead: a.time("ahead")}
	case "beat":
		e := ledger.Heartbeat{Worker: w, Session: s, Sequence: p.seed}
		for _, name := range a.list("runs") {
			e.Progress = append(e.Progress, &pb.Progress{Fence: p.lease(name).Fence, Bytes: a.num("read")})
		}
		return e
	case "silent":
		return ledger.SessionLost{Worker: w, Session: s}
	case "closed":
		return ledger.WorkerPortClosed{Worker: w, Session: s}
	case "gossip":
		return ledger.Gossiped{Worker: w, Incarnation: uint64(a.num("inc")), Opinion: opinions[a.plain[1]]}
	case "drain":
		return ledger.WorkerDraining{Worker: w, Session: s}
	}
	return ledger.OutcomeReported{Worker: w, Session: s, Outcome: p.outcome(a, a.plain[1])}
}

func labels(words []string) map[string]string {
	out := map[string]string{}
	for _, w := range words {
		key, value, _ := strings.Cut(w, ":")
		out[key] = value
	}
	return out
}

func (p *play) submitted(a args) ledger.Event {
	weight, _ := strconv.ParseFloat(a.named["weight"], 64)
	return ledger.JobSubmitted{
		Request: p.ask(), Key: a.named["key"], Spec: []byte(a.named["spec"]), PlanOnly: a.has("plan-only"), Uploads: []byte(a.named["uploads"]),
		Settings: &facts.Settings{
			Priority: int32(a.num("priority")), Weight: weight, Delay: plan.Limit(a.time("delay")),
			MaxAttempts: uint32(a.num("attempts")), MaxBad: &facts.Allowance{Records: uint64(a.num("bad")), Share: float64(a.num("share")) / 100},
			Labels: labels(a.list("labels")), Requires: a.list("requires"),
			User: a.named["user"], Once: a.has("once"), NoRace: a.has("no-race"), KeepFor: plan.Limit(a.time("for")),
			Limits: &pb.Limits{
				Deadline: plan.Limit(a.time("deadline")), BatchTimeout: plan.Limit(a.time("timeout")),
				RetryBudget: uint64(a.num("budget")), MaxConcurrency: uint32(a.num("limit")),
			},
			Stream: a.has("stream"), Restartable: a.has("sql"), Rereads: a.has("rereads"),
		},
	}
}

func (p *play) attached(a args) ledger.Event {
	w, _ := p.worker(a)
	p.session[w]++
	session := p.session[w]
	if a.named["session"] != "" {
		session = plan.SessionID(a.num("session"))
	}
	e := ledger.WorkerAttached{Hello: workers.Hello{
		Worker: w, Session: session, Incarnation: uint64(a.num("inc")), Slots: int(max(a.num("slots"), 1)),
		Labels: labels(a.list("labels")), Processors: a.list("processors"),
	}}
	for _, state := range []string{"runs", "waits"} {
		for _, name := range a.list(state) {
			x := p.lease(name)
			e.Leases = append(e.Leases, &pb.HeldLease{Fence: x.Fence, Kind: x.Kind, Range: x.Range, Slots: x.Slots, Started: state == "runs"})
		}
	}
	for _, name := range a.list("done") {
		e.Outcomes = append(e.Outcomes, p.outcome(args{verb: "done", named: a.named}, name))
	}
	return e
}

var classes = map[string]plan.Class{
	"plan": plan.ClassDone, "done": plan.ClassDone, "skip": plan.ClassDoneWithSkips,
	"retryable": plan.ClassRetryable, "fatal": plan.ClassFatal, "memory": plan.ClassKilledMemory, "noroom": plan.ClassNoRoom,
	"gone": plan.ClassInputGone, "unable": plan.ClassUnable, "broken": plan.ClassBadData, "halved": plan.ClassDone, "aside": plan.ClassDone, "killed": plan.ClassKilledTime, "return": plan.ClassReturned, "stopped": plan.ClassCancelled,
}

func (p *play) outcome(a args, lease string) *pb.Outcome {
	class, known := classes[a.verb]
	if !known {
		p.t.Fatalf("no command %s", a.verb)
	}
	x := p.lease(lease)
	records := x.Range.To - x.Range.From
	if a.named["records"] != "" {
		records = a.num("records")
	}
	o := &pb.Outcome{
		Fence: x.Fence, Kind: x.Kind, Range: x.Range, Class: class, Elapsed: durationpb.New(a.time("took")),
		Counters: &pb.Counters{RecordsIn: records, RecordsOut: records, RecordsSkipped: a.num("skipped")},
	}
	if why, wider := a.named["why"], a.named["wider"]; why+wider != "" {
		o.Failure = &pb.Failure{Message: why}
		if wider != "" {
			o.Failure.Widenings = []*pb.Widening{{Wider: wider}}
		}
	}
	if said := a.named["output"]; said != "" {
		o.Output = &pb.Output{Kind: pb.OutputKind_OUTPUT_KIND_BYTES, Count: 1, Bytes: max(a.num("bytes"), 1), Records: records}
		if strings.HasPrefix(said, "/") {
			o.Output.Object = said
		} else {
			o.Output.Data = []byte(said)
		}
		o.Counters.BytesOut = o.Output.Bytes
	}
	if a.verb == "plan" || a.named["stages"] != "" {
		o.Plan, o.Counters = makePlan(a), nil
	}
	o.Last = a.has("last")
	if said := a.named["letters"]; said != "" {
		o.Letters = &pb.Output{Kind: pb.OutputKind_OUTPUT_KIND_BYTES, Count: 1, Records: max(a.num("skipped"), 1), Data: []byte(said)}
		if strings.HasPrefix(said, "/") {
			o.Letters.Object, o.Letters.Data = said, nil
		}
	}
	for _, word := range a.list("cuts") {
		at, _ := strconv.ParseInt(word, 10, 64)
		o.Cuts = append(o.Cuts, at)
	}
	return o
}
