package ledger_test

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/needs"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/scripttest"
)

// TestScripts runs the scripts in testdata. Each line of a script has a time and an event.
func TestScripts(t *testing.T) {
	scripttest.Run(t, ">  ", func(t *testing.T) scripttest.Player { return newHarness(t).run })
}

// harness simulates the workers, the clients and the log for a script.
type harness struct {
	t       *testing.T
	cfg     ledger.Config
	l       *ledger.Ledger
	replica *state.State // the state of a replica that applies all facts
	logged  []byte       // a snapshot of the state when the log stalled, or nil
	durable uint64       // the number of facts in that snapshot
	log     model.LogID
	term    model.Term
	at      model.Time
	seed    uint64
	// leases is keyed by "job/batch#attempt". A batch's latest lease is also stored under "job/batch".
	leases  map[string]*workpb.Lease
	session map[model.WorkerID]model.SessionID
	output  []string
	wakes   bool // whether to print the wake times
}

func newHarness(t *testing.T) *harness {
	h := &harness{t: t, log: 1, cfg: ledger.DefaultConfig(), leases: map[string]*workpb.Lease{}, session: map[model.WorkerID]model.SessionID{}}
	// Turn off the detection of suspended leaders, because scripts skip ahead in time without ticks.
	h.cfg.StandStill = 0
	h.begin(state.New())
	return h
}

func (h *harness) begin(s *state.State) {
	h.term++
	var err error
	if h.replica, err = state.FromSnapshot(s.EncodeSnapshot()); err != nil {
		h.t.Fatal(err)
	}
	h.l = ledger.New(h.cfg, s, h.log, h.term, h.at)
}

// step passes an event to the ledger, and prints the response. It also applies the new facts to a replica, and
// checks that the replica reaches the same state as the ledger.
func (h *harness) step(e ledger.Event) {
	h.seed++
	d := h.l.Step(h.at, h.seed, e)
	for _, f := range d.Facts {
		read, err := state.DecodeFact(state.EncodeFact(f))
		if err == nil {
			err = h.replica.Apply(read)
		}
		if err != nil {
			h.t.Fatalf("the replica can't apply a fact: %v", err)
		}
	}
	if leader, replica := h.l.State().EncodeSnapshot(), h.replica.EncodeSnapshot(); !bytes.Equal(leader, replica) {
		h.t.Fatalf("after %T, the replica's state is\n%q, want\n%q", e, replica, leader)
	}
	for _, job := range h.l.State().Jobs {
		// Call Detail after every step, to check that it works in every state and doesn't affect any decision.
		h.l.Detail(job.ID, h.at)
	}
	all := slices.Concat(d.Orders, d.Deferred)
	if d.Answer != nil {
		all = append(all, *d.Answer)
	}
	for _, o := range all {
		if s := h.format(o); s != "" {
			h.output = append(h.output, s)
		}
	}
	if h.wakes && d.Wake != model.Never {
		h.output = append(h.output, fmt.Sprintf("wake at %v", time.Duration(d.Wake)))
	}
}

// args is a parsed command of a script, with its positional arguments and its name=value arguments.
type args struct {
	verb       string
	positional []string
	named      map[string]string
}

func parse(words []string) args {
	a := args{verb: words[0], named: map[string]string{}}
	for _, w := range words[1:] {
		if name, value, ok := strings.Cut(w, "="); ok {
			a.named[name] = value
		} else {
			a.positional = append(a.positional, w)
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

func (a args) has(word string) bool { return slices.Contains(a.positional, word) }

// run runs one line of a script, and returns the ledger's response.
func (h *harness) run(line string) []string {
	words := strings.Fields(line)
	d, err := time.ParseDuration(words[0])
	if err != nil {
		h.t.Fatalf("%q: %v", line, err)
	}
	h.at, h.output = max(h.at, model.Time(d)), nil
	a := parse(words[1:])
	switch a.verb {
	case "config":
		h.configure(a)
	case "wakes":
		h.wakes = true
	case "stall": // the next restart loses all facts from here on
		h.logged, h.durable = h.replica.EncodeSnapshot(), h.replica.FactCount
	case "restart": // a failover: a new leader starts from the log
		if h.logged != nil {
			if h.replica, err = state.FromSnapshot(h.logged); err != nil {
				h.t.Fatal(err)
			}
			h.logged = nil
		}
		if a.has("other-log") {
			h.log++
		}
		h.begin(h.replica)
	case "dead": // the worker's session broke, and its port is closed
		w, s := h.worker(a)
		h.step(ledger.SessionLost{Worker: w, Session: s})
		h.step(ledger.WorkerPortClosed{Worker: w, Session: s})
	case "explain":
		for _, r := range h.l.Explain(h.job(a)) {
			h.output = append(h.output, r.String())
		}
	case "leases":
		for _, x := range h.l.Leases(h.job(a), 100, h.at) {
			h.output = append(h.output, fmt.Sprintf("%s has batch %d#%d for %v, usually %v, and will for %v", x.Worker, x.Batch, x.Attempt, x.Age, x.ExpectedDuration, x.TimeLeft))
		}
	case "workers":
		h.printWorkers()
	case "wanted":
		slots, count := h.l.Wanted(kindOf(a), h.at)
		h.output = append(h.output, fmt.Sprintf("%d slots, %d workers", slots, count))
	case "pool":
		p := &pb.Pool{Name: a.positional[0], Kind: kindOf(a), Min: uint32(a.num("min")), Max: uint32(a.num("max")), Pending: uint32(a.num("pending")), Reason: a.named["why"]}
		for _, host := range a.list("hosts") {
			p.UsableHosts = append(p.UsableHosts, strings.TrimPrefix(host, "*"))
		}
		h.step(ledger.PoolReported{Pool: p, Ends: a.has("ends")})
		h.output = slices.DeleteFunc(h.output, func(line string) bool { return strings.HasPrefix(line, "answer:") })
		answer := h.l.PoolAnswer(p.Name)
		h.output = append(h.output, fmt.Sprintf("%d wanted", answer.Wanted))
		if r := answer.Requested; r != nil {
			h.output = append(h.output, fmt.Sprintf("adopt min=%d max=%d", r.Min, r.Max))
		}
		if len(answer.ExcessWorkers) > 0 {
			h.output = append(h.output, "excess "+strings.Join(answer.ExcessWorkers, " "))
		}
		if answer.WorkerToReplace != "" {
			h.output = append(h.output, "replace "+answer.WorkerToReplace)
		}
		reasons := map[string]string{}
		for _, reported := range h.l.Pools() {
			for _, bad := range reported.BadHosts {
				reasons[bad.Host] = bad.Reason
			}
		}
		for _, host := range answer.BadHosts {
			h.output = append(h.output, "avoid "+host+": "+reasons[host])
		}
	case "progress":
		v, _ := h.l.Job(h.job(a), h.at)
		h.output = append(h.output, fmt.Sprintf("%d of %d positions, %d %ss", v.Stats.WorkDone, v.Stats.WorkTotal, v.Stats.Items.Done, v.Stats.Items.Unit))
		for _, x := range v.SlowLeases {
			h.output = append(h.output, fmt.Sprintf("batch %d is slow at %q", x.Batch, x.SlowRecord))
		}
	case "reasons":
		v, _ := h.l.Job(h.job(a), h.at)
		for _, r := range v.SlowReasons {
			h.output = append(h.output, r.Kind+": "+r.Finding)
		}
	case "detail":
		h.output = formatDetail(h.l.Detail(h.job(a), h.at))
	case "items":
		h.output = formatItems(h.l.Detail(h.job(a), h.at).Items)
	case "top-speed":
		h.output = formatTopSpeed(h.l.Detail(h.job(a), h.at))
	case "remaining":
		v, _ := h.l.Job(h.job(a), h.at)
		h.output = append(h.output, v.Stats.TimeLeft.String())
	case "job":
		h.output = append(h.output, h.describe(h.job(a)))
	case "result":
		h.printDone(h.l.State().Job(h.job(a)).ResultStage())
	case "letters":
		h.printDone(&h.l.State().Job(h.job(a)).DeadLetters)
	default:
		h.step(h.event(a))
	}
	return h.output
}

func (h *harness) configure(a args) {
	c := &h.cfg
	for name := range a.named {
		switch name {
		case "target":
			c.Sizes.TargetDuration = a.time(name)
		case "min":
			c.Sizes.InitialMinBytes, c.Sizes.InitialMinRecords = a.num(name), a.num(name)
		case "max":
			c.Sizes.MaxBytes, c.Sizes.MaxRecords = a.num(name), a.num(name)
		case "first":
			c.Sizes.InitialMaxBytes, c.Sizes.InitialMaxRecords = a.num(name), a.num(name)
		case "fanin":
			c.MergeFanIn, c.MergeBytes = int(a.num(name)), 1
		case "unread":
			c.UnreadBytes = a.num(name)
		case "inline":
			c.InlineBytes = int(a.num(name))
		case "largestage":
			c.LargeStageBytes = a.num(name)
		case "exchange":
			c.Sizes.MaxExchangeBatchBytes = a.num(name)
		case "piece":
			c.Sizes.ShuffleBlockBytes, c.Sizes.MinBlocksSavedByMerge = a.num(name), 1
		case "carry":
			c.MaxInline = int(a.num(name))
		case "inprocess":
			c.InProcessWorker = true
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
		case "retriable":
			c.KeepRetriable = a.time(name)
		case "keys":
			c.MaxKeys = int(a.num(name))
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
			c.Fleet.LeaseDuration, c.Fleet.ReconnectTimeout, c.Fleet.HeartbeatInterval = a.time(name), a.time(name), a.time(name)/2
		case "still":
			c.StandStill = a.time(name)
		default:
			h.t.Fatalf("unknown config setting %q", name)
		}
	}
	h.term = 0
	// Forget the old leases, because the new ledger reuses their fences.
	clear(h.leases)
	h.begin(state.New())
}

func (h *harness) job(a args) model.JobID {
	n, err := strconv.ParseUint(a.positional[0], 10, 64)
	if err != nil {
		h.t.Fatalf("%s %v: %v", a.verb, a.positional, err)
	}
	return model.JobID(n)
}

func (h *harness) worker(a args) (model.WorkerID, model.SessionID) {
	w := model.WorkerID(a.positional[0])
	return w, h.session[w]
}

func (h *harness) lease(name string) *workpb.Lease {
	x := h.leases[name]
	if x == nil {
		h.t.Fatalf("no lease %s was granted", name)
	}
	return x
}

// event converts a command to a ledger event.
func (h *harness) event(a args) ledger.Event {
	switch a.verb {
	case "submit":
		e := h.submitted(a)
		if earlier := h.l.State().FindJobToContinue(e.Settings); earlier != nil {
			e.Continues = &ledger.JobRetried{Job: earlier.ID}
		}
		return e
	case "arriving":
		return ledger.FileArriving{Job: h.job(a)}
	case "uploaded":
		return ledger.FilesUploaded{Job: h.job(a)}
	case "cancel":
		return ledger.JobCancelled{Job: h.job(a), Reason: a.named["reason"]}
	case "pause", "resume":
		return ledger.JobPaused{Job: h.job(a), Paused: a.verb == "pause"}
	case "forget":
		return ledger.LettersDropped{Job: h.job(a)}
	case "storefull":
		return ledger.StoreFilled{}
	case "remove":
		return ledger.JobRemoved{Job: h.job(a)}
	case "again":
		return ledger.JobRetried{Job: h.job(a)}
	case "open":
		return ledger.ReaderOpened{Job: h.job(a)}
	case "close":
		return ledger.ReaderClosed{Job: h.job(a)}
	case "sent":
		return ledger.ResultSent{Job: h.job(a), To: model.Position(a.num("to"))}
	case "consume":
		return ledger.ResultConsumed{Job: h.job(a), To: model.Position(a.num("to"))}
	case "spilled":
		r := model.Range{Job: h.job(a), Stage: int(a.num("stage")), From: model.Position(a.num("from")), To: model.Position(a.num("to"))}
		return ledger.OutputSpilled{Range: r, Object: a.named["as"], Data: []byte(cmp.Or(a.named["of"], string(h.l.State().Job(r.Job).InlineData(r))))}
	case "cordon", "uncordon":
		return ledger.WorkersCordoned{Workers: workerIDs(a.positional), Cordoned: a.verb == "cordon"}
	case "scale":
		return ledger.PoolScaled{Pool: a.positional[0], Range: &pb.PoolRange{Min: uint32(a.num("min")), Max: uint32(a.num("max"))}}
	case "empty":
		return ledger.WorkersDrained{Workers: workerIDs(a.positional), Within: a.time("within")}
	case "tick":
		return ledger.Ticked{}
	}
	return h.workerEvent(a)
}

func workerIDs(names []string) (list []model.WorkerID) {
	for _, n := range names {
		list = append(list, model.WorkerID(n))
	}
	return list
}

var gossipStates = map[string]pb.GossipState{
	"alive": pb.GossipState_GOSSIP_STATE_ALIVE, "suspect": pb.GossipState_GOSSIP_STATE_SUSPECT, "dead": pb.GossipState_GOSSIP_STATE_DEAD, "left": pb.GossipState_GOSSIP_STATE_LEFT, "unknown": pb.GossipState_GOSSIP_STATE_UNSPECIFIED,
}

func (h *harness) workerEvent(a args) ledger.Event {
	w, s := h.worker(a)
	switch a.verb {
	case "attach":
		return h.attached(a)
	case "credit":
		n, _ := strconv.Atoi(a.positional[1])
		return ledger.CreditGranted{Worker: w, Session: s, Leases: n, Ahead: a.time("ahead")}
	case "permits":
		return ledger.PermitsAsked{Worker: w, Session: s, Job: model.JobID(a.num("job")), Step: uint32(a.num("step")), Calls: int(a.num("calls"))}
	case "beat":
		e := ledger.Heartbeat{Worker: w, Session: s, Sequence: h.seed, DiskFull: a.has("full"), RefusesCopies: a.has("refuses")}
		for _, name := range a.list("runs") {
			e.Progress = append(e.Progress, &workpb.Progress{Fence: h.lease(name).Fence, Bytes: a.num("read"), Status: a.named["status"], Records: a.num("records"), SlowRecord: a.named["slow"], ShareDone: float32(a.num("share")) / 100})
		}
		for _, p := range e.Progress {
			p.Input, p.Call, p.LinkWait = a.named["input"], callOf(a), linkWaitOf(a)
		}
		if wanted := a.num("wants"); wanted > 0 {
			e.Progress[0].Stream = &pb.StreamStatus{WantedSlots: uint32(wanted)}
		}
		return e
	case "silent":
		return ledger.SessionLost{Worker: w, Session: s}
	case "closed":
		return ledger.WorkerPortClosed{Worker: w, Session: s}
	case "gossip":
		return ledger.Gossiped{Worker: w, Incarnation: uint64(a.num("inc")), State: gossipStates[a.positional[1]]}
	case "drain":
		return ledger.WorkerDraining{Worker: w, Session: s}
	case "migrated":
		return ledger.Migrated{Worker: w, Session: s, Job: model.JobID(a.num("job"))}
	case "report": // several outcomes in one message, each as VERB:LEASE
		e := ledger.OutcomesReported{Worker: w, Session: s}
		for _, word := range a.positional[1:] {
			verb, name, _ := strings.Cut(word, ":")
			e.Outcomes = append(e.Outcomes, h.outcome(args{verb: verb, named: a.named}, name))
		}
		return e
	}
	return ledger.OutcomesReported{Worker: w, Session: s, Outcomes: []*workpb.Outcome{h.outcome(a, a.positional[1])}}
}

func kindOf(a args) *pb.WorkerKind {
	return &pb.WorkerKind{Labels: labels(a.list("labels")), Slots: uint32(a.num("slots"))}
}

func labels(words []string) map[string]string {
	out := map[string]string{}
	for _, w := range words {
		key, value, _ := strings.Cut(w, ":")
		out[key] = value
	}
	return out
}

func identityOf(a args) *workpb.JobIdentity {
	spec := &pb.JobSpec{Stages: []*pb.Stage{{Name: a.named["spec"] + a.named["uploads"]}}}
	if folder := a.named["into"]; folder != "" {
		spec.Incremental, spec.Sink = true, &pb.Sink{Files: &pb.FileSink{Folder: folder}}
		if a.has("overwrite") {
			spec.Sink.Files.IfExists = pb.IfExists_IF_EXISTS_OVERWRITE
		}
	}
	return jobspec.IdentityOf(&pb.SubmitJobRequest{Spec: spec, PlanOnly: a.has("plan-only")}, nil)
}

func (h *harness) submitted(a args) ledger.JobSubmitted {
	weight, _ := strconv.ParseFloat(a.named["weight"], 64)
	var stepLimits []*pb.StepLimits
	if rate := a.named["step-rate"]; rate != "" {
		stepLimits = []*pb.StepLimits{{Rate: rateOf(rate), Concurrency: uint32(a.num("limit"))}}
	}
	return ledger.JobSubmitted{
		FirstStepNeeds: needs.Sum{CPUs: int(a.num("cpus")), MemoryBytes: a.num("step-mib") << 20},
		Key:            a.named["key"], TemporaryKey: a.has("temporary"), Spec: []byte(a.named["spec"]), PlanOnly: a.has("plan-only"), Uploads: []byte(a.named["uploads"]),
		Settings: &facts.Settings{
			Priority: int32(a.num("priority")), Weight: weight, Delay: model.DurationOrNil(a.time("delay")),
			MaxAttempts: uint32(a.num("attempts")), MaxBad: &facts.Allowance{Records: uint64(a.num("bad")), Share: float64(a.num("share")) / 100},
			Labels: labels(a.list("labels")), Requires: a.list("requires"),
			User: a.named["user"], Once: a.has("once"), RetainBytes: a.num("retain"), Speculate: speculate(a.has("speculate"), a.has("no-speculate")), KeepFor: model.DurationOrNil(a.time("for")),
			Limits: &pb.Limits{
				Deadline: model.DurationOrNil(a.time("deadline")), BatchTimeout: model.DurationOrNil(a.time("timeout")), MaxMemoryBytes: a.num("mib") << 20,
				RetryBudget: uint64(a.num("budget")), Concurrency: uint32(a.num("limit")), Rate: rateOf(a.named["rate"]),
			},
			Identity: identityOf(a), StepLimits: stepLimits,
			FinishBy: int64(a.time("by")), Stream: a.has("stream"), Restartable: a.has("sql"), Rereads: a.has("rereads"),
			Replaces: uint64(a.num("replaces")), Writer: uint64(a.num("replaces")),
		},
	}
}

func (h *harness) attached(a args) ledger.Event {
	w, _ := h.worker(a)
	h.session[w]++
	session := h.session[w]
	if a.named["session"] != "" {
		session = model.SessionID(a.num("session"))
	}
	e := ledger.WorkerAttached{Hello: workers.Hello{
		ID: w, Session: session, Incarnation: uint64(a.num("inc")), Slots: int(max(a.num("slots"), 1)),
		Labels: labels(a.list("labels")), Processors: a.list("processors"), GPUs: int(a.num("gpus")), MemoryBytes: a.num("mib") << 20,
		SupervisorID: uint64(a.num("supervisor")), AllocationTimeLeft: a.time("left"), Host: a.named["host"],
		LastCrash: workers.CrashReport{Count: uint32(a.num("crashes")), Reason: "was killed by SIGSEGV", WasDeliberate: a.named["fatal"] != ""},
	}}
	if a.has("port") {
		e.ExchangeAddress = string(w) + ":1"
	}
	for _, state := range []string{"runs", "waits"} {
		for _, name := range a.list(state) {
			x := h.lease(name)
			e.Leases = append(e.Leases, &workpb.HeldLease{Fence: x.Fence, Kind: x.Kind, Range: x.Range, Slots: x.Slots, Gpus: x.Gpus, SlotSharer: x.SlotSharer, Started: state == "runs"})
		}
	}
	for _, verb := range []string{"done", "fatal"} {
		for _, name := range a.list(verb) {
			e.Outcomes = append(e.Outcomes, h.outcome(args{verb: verb, named: a.named}, name))
		}
	}
	return e
}

var classes = map[string]model.OutcomeClass{
	"output-lost": model.ClassExpired, "plan": model.ClassDone, "done": model.ClassDone, "skip": model.ClassDoneWithSkips,
	"retryable": model.ClassRetryable, "fatal": model.ClassFatal, "memory": model.ClassKilledMemory, "diskfull": model.ClassDiskFull, "unavailable": model.ClassUnavailable,
	"missing": model.ClassInputMissing, "ineligible": model.ClassIneligible, "broken": model.ClassBadData, "bisected": model.ClassDone, "dead-lettered": model.ClassDone, "killed": model.ClassKilledTime, "return": model.ClassReturned, "stopped": model.ClassCancelled,
}

func (h *harness) outcome(a args, name string) *workpb.Outcome {
	class, known := classes[a.verb]
	if !known {
		h.t.Fatalf("unknown command %q", a.verb)
	}
	x := h.lease(name)
	records := x.Range.To - x.Range.From
	if a.named["stop"] != "" {
		records = a.num("stop") - x.Range.From
	}
	if a.named["records"] != "" {
		records = a.num("records")
	}
	o := &workpb.Outcome{
		Fence: x.Fence, Kind: x.Kind, Range: x.Range, Class: class, Elapsed: durationpb.New(a.time("took")), LinkWait: linkWaitOf(a),
		Counters: &pb.Counters{RecordsIn: records, RecordsOut: records, RecordsSkipped: a.num("skipped")},
	}
	// Simulate a faulty worker that reports this outcome under another lease's fence.
	if other := a.named["fence"]; other != "" {
		o.Fence = h.lease(other).Fence
	}
	if why, wider := a.named["why"], a.named["wider"]; why+wider != "" {
		o.Failure = &pb.Failure{Message: why, FailedInvocation: a.has("invocation")}
		if kind := a.named["note"]; kind != "" {
			o.Failure.Notes = []*pb.Note{{Kind: kind}}
		}
		if wider != "" {
			o.Failure.Widenings = []*pb.Widening{{Wider: wider}}
		}
	}
	if value := a.named["output"]; value != "" {
		o.Output = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Count: 1, Bytes: max(a.num("bytes"), 1), Records: records}
		if strings.HasPrefix(value, "/") {
			o.Output.Object = value
		} else {
			o.Output.Data = []byte(value)
		}
		if o.Counters.BytesOut = o.Output.Bytes; a.has("held") {
			o.Output.ShuffleServer = &workpb.ShuffleServer{Worker: a.positional[0]}
			o.Output.Partner = x.Partner
		}
	}
	if a.has("partner-unreachable") {
		o.UnreachablePartner = x.Partner
	}
	for _, worker := range a.list("bypassed") {
		o.UnreachablePartner = &workpb.ShuffleServer{Worker: worker}
	}
	o.UnreachableShuffleServers = a.list("unreachable")
	if a.verb == "plan" || a.named["stages"] != "" {
		o.Plan, o.Counters = makePlan(a), nil
	}
	// The batch has stopped early. If the script also gives "why", the record at the stop has failed.
	if a.named["stop"] != "" {
		o.Stop, o.Failure = &workpb.Stop{At: a.num("stop"), FailedTo: a.num("stop") + 1, Failure: o.Failure}, nil
	}
	o.Input = a.named["input"]
	switch call := callOf(a); {
	case call == nil:
	case o.Stop != nil:
		o.Stop.Call, o.Stop.Failure.BadRecords = call, []*pb.BadRecord{{Record: call.Name, Reason: call.Error}}
	case o.Failure != nil:
		o.Class, o.Failure.BadRecords = model.ClassDoneWithSkips, []*pb.BadRecord{{Record: call.Name, Reason: call.Error}}
	default:
		o.Calls = []*pb.Item{call}
	}
	o.Last = a.has("last")
	o.Loading = model.DurationOrNil(a.time("loading"))
	if value := a.named["letters"]; value != "" {
		o.Letters = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Count: 1, Records: max(a.num("skipped"), 1), Data: []byte(value)}
		if strings.HasPrefix(value, "/") {
			o.Letters.Object, o.Letters.Data = value, nil
		}
	}
	for _, word := range a.list("cuts") {
		at, _ := strconv.ParseInt(word, 10, 64)
		o.Cuts = append(o.Cuts, at)
	}
	return o
}

func callOf(a args) *pb.Item {
	if a.named["item"] == "" {
		return nil
	}
	return &pb.Item{Name: a.named["item"], Attempts: 1, Time: durationpb.New(a.time("took")), Error: a.named["why"]}
}

// speculate returns a job's setting for speculation, or nil if the script doesn't set it.
func speculate(on, off bool) *bool {
	if on || off {
		return &on
	}
	return nil
}

func rateOf(text string) *pb.Rate {
	rate, err := jobspec.ParseValue[*pb.Rate](text)
	if err != nil {
		panic(err)
	}
	return rate
}

// linkWaitOf returns the link report for arguments such as "link=5s via=store". The default is the link to the
// coordinator.
func linkWaitOf(a args) *workpb.LinkWait {
	if a.named["link"] == "" {
		return nil
	}
	via := workpb.Link_value["LINK_"+strings.ToUpper(cmp.Or(a.named["via"], "coordinator"))]
	wait := &workpb.LinkWait{Time: durationpb.New(a.time("link")), Link: workpb.Link(via), ShuffleServer: a.named["shuffle_server"]}
	if wait.ShuffleServer != "" {
		wait.ShuffleServerTime = wait.Time
	}
	return wait
}
