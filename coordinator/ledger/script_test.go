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
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/resources"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/scripttest"
)

// TestScripts runs the scripts in testdata. Each line of a script has a time and an event.
func TestScripts(t *testing.T) {
	scripttest.Run(t, ">  ", func(t *testing.T) scripttest.LineHandler { return newHarness(t).runLine })
}

// harness simulates the workers, the clients and the log for a script.
type harness struct {
	t               *testing.T
	cfg             ledger.Config
	ledger          *ledger.Ledger
	replica         *state.State // the state of a replica that applies all facts
	stalledSnapshot []byte       // a snapshot of the state when the log stalled, or nil
	durableFacts    uint64       // the number of facts in that snapshot
	logID           model.LogID
	term            model.Term
	now             model.Time
	seed            uint64
	// leases is keyed by "job/batch#attempt". A batch's latest lease is also stored under "job/batch".
	leases           map[string]*workpb.Lease
	sessionsByWorker map[model.WorkerID]model.SessionID
	output           []string
	printsWakeTimes  bool // whether to print the wake times
}

func newHarness(t *testing.T) *harness {
	h := &harness{t: t, logID: 1, cfg: ledger.DefaultConfig(), leases: map[string]*workpb.Lease{}, sessionsByWorker: map[model.WorkerID]model.SessionID{}}
	// Turn off the detection of frozen leaders, because scripts skip ahead in time without ticks.
	h.cfg.LeaderFreezeThreshold = 0
	h.startNewTerm(state.New())
	return h
}

func (h *harness) startNewTerm(s *state.State) {
	h.term++
	var err error
	if h.replica, err = state.FromSnapshot(s.EncodeSnapshot()); err != nil {
		h.t.Fatal(err)
	}
	h.ledger = ledger.New(h.cfg, s, h.logID, h.term, h.now)
}

// step passes an event to the ledger, and prints the response. It also applies the new facts to a replica, and
// checks that the replica reaches the same state as the ledger.
func (h *harness) step(e ledger.Event) {
	h.seed++
	d := h.ledger.Step(h.now, h.seed, e)
	for _, f := range d.Facts {
		read, err := state.DecodeFact(state.EncodeFact(f))
		if err == nil {
			err = h.replica.Apply(read)
		}
		if err != nil {
			h.t.Fatalf("the replica can't apply a fact: %v", err)
		}
	}
	if leader, replica := h.ledger.State().EncodeSnapshot(), h.replica.EncodeSnapshot(); !bytes.Equal(leader, replica) {
		h.t.Fatalf("after %T, the replica's state is\n%q, want\n%q", e, replica, leader)
	}
	for _, job := range h.ledger.State().Jobs {
		// Call JobDetail after every step, to check that it works in every state and doesn't affect any decision.
		h.ledger.JobDetail(job.ID, h.now)
	}
	all := slices.Concat(d.Orders, d.DeferredOrders)
	if d.Response != nil {
		all = append(all, *d.Response)
	}
	for _, o := range all {
		if s := h.formatOrder(o); s != "" {
			h.output = append(h.output, s)
		}
	}
	if h.printsWakeTimes && d.WakeAt != model.Never {
		h.output = append(h.output, fmt.Sprintf("wake at %v", time.Duration(d.WakeAt)))
	}
}

// scriptCommand is a parsed command of a script, with its positional arguments and its name=value arguments.
type scriptCommand struct {
	verb       string
	positional []string
	named      map[string]string
}

func parseCommand(words []string) scriptCommand {
	a := scriptCommand{verb: words[0], named: map[string]string{}}
	for _, w := range words[1:] {
		if name, value, ok := strings.Cut(w, "="); ok {
			a.named[name] = value
		} else {
			a.positional = append(a.positional, w)
		}
	}
	return a
}

func (a scriptCommand) intArg(name string) int64 {
	n, _ := strconv.ParseInt(a.named[name], 10, 64)
	return n
}

func (a scriptCommand) durationArg(name string) time.Duration {
	d, _ := time.ParseDuration(a.named[name])
	return d
}

func (a scriptCommand) listArg(name string) []string {
	if a.named[name] == "" {
		return nil
	}
	return strings.Split(a.named[name], ",")
}

func (a scriptCommand) hasWord(word string) bool { return slices.Contains(a.positional, word) }

// runLine runs one line of a script, and returns the ledger's response.
func (h *harness) runLine(line string) []string {
	words := strings.Fields(line)
	d, err := time.ParseDuration(words[0])
	if err != nil {
		h.t.Fatalf("%q: %v", line, err)
	}
	h.now, h.output = max(h.now, model.Time(d)), nil
	a := parseCommand(words[1:])
	switch a.verb {
	case "config":
		h.configure(a)
	case "wakes":
		h.printsWakeTimes = true
	case "stall": // the next restart loses all facts from here on
		h.stalledSnapshot, h.durableFacts = h.replica.EncodeSnapshot(), h.replica.FactCount
	case "restart": // a failover: a new leader starts from the log
		if h.stalledSnapshot != nil {
			if h.replica, err = state.FromSnapshot(h.stalledSnapshot); err != nil {
				h.t.Fatal(err)
			}
			h.stalledSnapshot = nil
		}
		if a.hasWord("other-log") {
			h.logID++
		}
		h.startNewTerm(h.replica)
	case "dead": // the worker's session broke, and its port is closed
		w, s := h.parseWorker(a)
		h.step(ledger.SessionLost{Worker: w, Session: s})
		h.step(ledger.WorkerPortClosed{Worker: w, Session: s})
	case "explain":
		for _, r := range h.ledger.WaitReasons(h.parseJobID(a)) {
			h.output = append(h.output, r.String())
		}
	case "leases":
		for _, x := range h.ledger.JobLeaseViews(h.parseJobID(a), 100, h.now) {
			h.output = append(h.output, fmt.Sprintf("%s has batch %d#%d for %v, usually %v, and will for %v", x.Worker, x.Batch, x.Attempt, x.Age, x.ExpectedDuration, x.TimeLeft))
		}
	case "workers":
		h.printWorkers()
	case "wanted":
		slots, count := h.ledger.WantedSlotsAndWorkers(parseWorkerKind(a), h.now)
		h.output = append(h.output, fmt.Sprintf("%d slots, %d workers", slots, count))
	case "pool":
		p := &pb.Pool{Name: a.positional[0], Kind: parseWorkerKind(a), Min: uint32(a.intArg("min")), Max: uint32(a.intArg("max")), Pending: uint32(a.intArg("pending")), Reason: a.named["why"]}
		for _, host := range a.listArg("hosts") {
			p.UsableHosts = append(p.UsableHosts, strings.TrimPrefix(host, "*"))
		}
		h.step(ledger.PoolReported{Pool: p, IsShuttingDown: a.hasWord("ends")})
		h.output = slices.DeleteFunc(h.output, func(line string) bool { return strings.HasPrefix(line, "answer:") })
		answer := h.ledger.PoolResponse(p.Name)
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
		for _, reported := range h.ledger.Pools() {
			for _, bad := range reported.BadHosts {
				reasons[bad.Host] = bad.Reason
			}
		}
		for _, host := range answer.BadHosts {
			h.output = append(h.output, "avoid "+host+": "+reasons[host])
		}
	case "progress":
		v, _ := h.ledger.JobView(h.parseJobID(a), h.now)
		h.output = append(h.output, fmt.Sprintf("%d of %d positions, %d %ss", v.Stats.WorkDone, v.Stats.WorkTotal, v.Stats.Items.Done, v.Stats.Items.Unit))
		for _, x := range v.SlowLeases {
			h.output = append(h.output, fmt.Sprintf("batch %d is slow at %q", x.Batch, x.SlowCallRecordName))
		}
	case "reasons":
		v, _ := h.ledger.JobView(h.parseJobID(a), h.now)
		for _, r := range v.SlownessReasons {
			h.output = append(h.output, r.Kind+": "+r.Finding)
			if a.hasWord("advice") {
				h.output = append(h.output, r.Advice)
			}
		}
	case "detail":
		h.output = formatDetail(h.ledger.JobDetail(h.parseJobID(a), h.now))
	case "items":
		h.output = formatItems(h.ledger.JobDetail(h.parseJobID(a), h.now).Items)
	case "top-speed":
		h.output = formatTopSpeed(h.ledger.JobDetail(h.parseJobID(a), h.now))
	case "figures":
		v, _ := h.ledger.JobView(h.parseJobID(a), h.now)
		s, left := v.Stats, v.Stats.TimeLeft.Round(time.Second).String()
		if s.TimeLeft < 0 {
			left = "an unknown time"
		}
		h.output = append(h.output, fmt.Sprintf("%d%% done, %d of %d %ss, %s left, batches of %.0f in %v", 100*s.WorkDone/s.WorkTotal,
			s.Items.Done, s.Items.Total, s.Items.Unit, left, s.MeanBatchRecords, s.MeanBatchTime))
	case "speed":
		v, _ := h.ledger.JobView(h.parseJobID(a), h.now)
		h.output = append(h.output, fmt.Sprintf("%.1f a second, waiting: %t, %v useful, %v loading",
			v.Stats.Items.PerSecond, v.Stats.IsWaiting, v.Stats.SlotTime.Useful, v.Stats.SlotTime.Loading))
	case "remaining":
		v, _ := h.ledger.JobView(h.parseJobID(a), h.now)
		h.output = append(h.output, v.Stats.TimeLeft.String())
	case "job":
		h.output = append(h.output, h.formatJob(h.parseJobID(a)))
	case "result":
		h.printDone(h.ledger.State().Job(h.parseJobID(a)).ResultStage())
	case "letters":
		h.printDone(&h.ledger.State().Job(h.parseJobID(a)).DeadLetters)
	default:
		h.step(h.buildEvent(a))
	}
	return h.output
}

func (h *harness) configure(a scriptCommand) {
	c := &h.cfg
	for name := range a.named {
		switch name {
		case "target":
			c.BatchSizing.TargetDuration = a.durationArg(name)
		case "min":
			c.BatchSizing.InitialMinBytes, c.BatchSizing.InitialMinRecords = a.intArg(name), a.intArg(name)
		case "max":
			c.BatchSizing.MaxBytes, c.BatchSizing.MaxRecords = a.intArg(name), a.intArg(name)
		case "first":
			c.BatchSizing.InitialMaxBytes, c.BatchSizing.InitialMaxRecords = a.intArg(name), a.intArg(name)
		case "fanin":
			c.MergeFanIn, c.MinMergeBytes = int(a.intArg(name)), 1
		case "unread":
			c.MaxUnreadResultBytes = a.intArg(name)
		case "inline":
			c.MaxInlineResultBytes = int(a.intArg(name))
		case "largestage":
			c.MinMultiSlotStageBytes = a.intArg(name)
		case "exchange":
			c.BatchSizing.MaxExchangeBatchBytes = a.intArg(name)
		case "piece":
			c.BatchSizing.ShuffleBlockBytes, c.BatchSizing.MinShuffleBlocksSavedByMerge = a.intArg(name), 1
		case "carry":
			c.MaxInlineLeaseBytes = int(a.intArg(name))
		case "inprocess":
			c.InProcessWorker = true
		case "quota":
			c.SlotQuotasByUser = map[string]int{}
			for _, q := range a.listArg(name) {
				user, n, _ := strings.Cut(q, ":")
				c.SlotQuotasByUser[user], _ = strconv.Atoi(n)
			}
		case "others":
			c.DefaultSlotQuota = int(a.intArg(name))
		case "keep":
			c.MaxEndedJobs = int(a.intArg(name))
		case "retriable":
			c.ExtendedJobRetention = a.durationArg(name)
		case "keys":
			c.MaxSubmissionKeys = int(a.intArg(name))
		case "jobs":
			c.MaxLiveJobs = int(a.intArg(name))
		case "held":
			c.MaxJobMemoryBytes = a.intArg(name)
		case "wait":
			c.UnschedulableTimeout = a.durationArg(name)
		case "batchtime":
			c.MaxBatchTimeout = a.durationArg(name)
		case "plantime":
			c.PlanTimeout = a.durationArg(name)
		case "lease":
			c.Fleet.LeaseDuration, c.Fleet.ReconnectTimeout, c.Fleet.HeartbeatInterval = a.durationArg(name), a.durationArg(name), a.durationArg(name)/2
		case "speculation":
			c.SpeculationFactor = float64(a.intArg(name))
		case "still":
			c.LeaderFreezeThreshold = a.durationArg(name)
		default:
			h.t.Fatalf("unknown config setting %q", name)
		}
	}
	h.term = 0
	// Forget the old leases, because the new ledger reuses their fences.
	clear(h.leases)
	h.startNewTerm(state.New())
}

func (h *harness) parseJobID(a scriptCommand) model.JobID {
	n, err := strconv.ParseUint(a.positional[0], 10, 64)
	if err != nil {
		h.t.Fatalf("%s %v: %v", a.verb, a.positional, err)
	}
	return model.JobID(n)
}

func (h *harness) parseWorker(a scriptCommand) (model.WorkerID, model.SessionID) {
	w := model.WorkerID(a.positional[0])
	return w, h.sessionsByWorker[w]
}

func (h *harness) leaseByName(name string) *workpb.Lease {
	x := h.leases[name]
	if x == nil {
		h.t.Fatalf("no lease %s was granted", name)
	}
	return x
}

// buildEvent converts a command to a ledger event.
func (h *harness) buildEvent(a scriptCommand) ledger.Event {
	switch a.verb {
	case "submit":
		e := h.buildJobSubmitted(a)
		if earlier := h.ledger.State().FindResumableJobForBookmark(e.Settings); earlier != nil {
			e.RetryFirst = &ledger.JobRetried{Job: earlier.ID}
		}
		return e
	case "arriving":
		return ledger.UploadProgressed{Job: h.parseJobID(a)}
	case "uploaded":
		return ledger.FilesUploaded{Job: h.parseJobID(a)}
	case "cancel":
		return ledger.JobCancelled{Job: h.parseJobID(a), Reason: a.named["reason"]}
	case "pause", "resume":
		return ledger.JobPaused{Job: h.parseJobID(a), Paused: a.verb == "pause"}
	case "update": // takes the same limits as submit, and removes those that it omits
		id := h.parseJobID(a)
		job := h.ledger.State().Job(id)
		revision := &facts.JobRevision{Settings: h.buildJobSubmitted(a).Settings, Spec: job.EncodedSpec}
		revision.Settings.PlannedLimits = job.Settings.Limits
		return ledger.JobUpdated{Job: id, Revision: revision}
	case "forget":
		return ledger.DeadLettersDropped{Job: h.parseJobID(a)}
	case "storefull":
		return ledger.StoreFilled{}
	case "remove":
		return ledger.JobRemoved{Job: h.parseJobID(a)}
	case "again":
		return ledger.JobRetried{Job: h.parseJobID(a)}
	case "open":
		return ledger.ReaderOpened{Job: h.parseJobID(a)}
	case "close":
		return ledger.ReaderClosed{Job: h.parseJobID(a), HasReadOutcome: a.hasWord("read")}
	case "sent":
		return ledger.ResultSent{Job: h.parseJobID(a), To: model.Position(a.intArg("to"))}
	case "consume":
		return ledger.ResultConsumed{Job: h.parseJobID(a), To: model.Position(a.intArg("to"))}
	case "spilled":
		r := model.Range{Job: h.parseJobID(a), Stage: int(a.intArg("stage")), From: model.Position(a.intArg("from")), To: model.Position(a.intArg("to"))}
		return ledger.OutputSpilled{Range: r, Object: a.named["as"], Data: []byte(cmp.Or(a.named["of"], string(h.ledger.State().Job(r.Job).InlineOutputData(r))))}
	case "cordon", "uncordon":
		return ledger.WorkersCordoned{Workers: workerIDs(a.positional), Cordoned: a.verb == "cordon"}
	case "cordon-host", "uncordon-host":
		return ledger.WorkersCordoned{Groups: []*facts.GroupCordon{{Host: a.positional[0]}}, Cordoned: a.verb == "cordon-host"}
	case "cordon-pool":
		return ledger.WorkersCordoned{Groups: []*facts.GroupCordon{{Labels: map[string]string{"pool": a.positional[0]}}}, Cordoned: true}
	case "scale":
		return ledger.PoolScaled{Pool: a.positional[0], Range: &pb.PoolRange{Min: uint32(a.intArg("min")), Max: uint32(a.intArg("max"))}}
	case "empty":
		return ledger.WorkerDrainRequested{Workers: workerIDs(a.positional), Timeout: a.durationArg("within")}
	case "tick":
		return ledger.Ticked{}
	}
	return h.buildWorkerEvent(a)
}

func workerIDs(names []string) (list []model.WorkerID) {
	for _, n := range names {
		list = append(list, model.WorkerID(n))
	}
	return list
}

var gossipStatesByName = map[string]pb.GossipState{
	"alive": pb.GossipState_GOSSIP_STATE_ALIVE, "suspect": pb.GossipState_GOSSIP_STATE_SUSPECT, "dead": pb.GossipState_GOSSIP_STATE_DEAD, "left": pb.GossipState_GOSSIP_STATE_LEFT, "unknown": pb.GossipState_GOSSIP_STATE_UNSPECIFIED,
}

func (h *harness) buildWorkerEvent(a scriptCommand) ledger.Event {
	w, s := h.parseWorker(a)
	switch a.verb {
	case "attach":
		return h.buildWorkerAttached(a)
	case "credit":
		n, _ := strconv.Atoi(a.positional[1])
		return ledger.CreditGranted{Worker: w, Session: s, Leases: n, MaxPrefetchDuration: a.durationArg("ahead")}
	case "permits":
		return ledger.PermitsRequested{Worker: w, Session: s, Job: model.JobID(a.intArg("job")), Step: uint32(a.intArg("step")), Calls: int(a.intArg("calls"))}
	case "beat":
		e := ledger.HeartbeatReceived{Worker: w, Session: s, Sequence: h.seed, DiskFull: a.hasWord("full"), RefusesShuffleCopies: a.hasWord("refuses")}
		for _, name := range a.listArg("runs") {
			e.Progress = append(e.Progress, &workpb.Progress{Fence: h.leaseByName(name).Fence, Bytes: a.intArg("read"), Status: a.named["status"], Records: a.intArg("records"), SlowRecord: a.named["slow"], FractionDone: float32(a.intArg("share")) / 100})
		}
		for _, p := range e.Progress {
			p.InputName, p.CurrentCall, p.NetworkWait = a.named["input"], parseCallItem(a), parseNetworkWait(a)
		}
		if wanted := a.intArg("wants"); wanted > 0 {
			e.Progress[0].Stream = &pb.StreamStatus{WantedSlots: uint32(wanted)}
		}
		return e
	case "silent":
		return ledger.SessionLost{Worker: w, Session: s}
	case "closed":
		return ledger.WorkerPortClosed{Worker: w, Session: s}
	case "gossip":
		return ledger.GossipStateChanged{Worker: w, Incarnation: uint64(a.intArg("inc")), State: gossipStatesByName[a.positional[1]]}
	case "drain":
		return ledger.WorkerDrainStarted{Worker: w, Session: s}
	case "migrated":
		return ledger.OutputsMigrated{Worker: w, Session: s, Job: model.JobID(a.intArg("job"))}
	case "report": // several outcomes in one message, each as VERB:LEASE
		e := ledger.OutcomesReported{Worker: w, Session: s}
		for _, word := range a.positional[1:] {
			verb, name, _ := strings.Cut(word, ":")
			e.Outcomes = append(e.Outcomes, h.buildOutcome(scriptCommand{verb: verb, named: a.named}, name))
		}
		return e
	}
	return ledger.OutcomesReported{Worker: w, Session: s, Outcomes: []*workpb.Outcome{h.buildOutcome(a, a.positional[1])}}
}

func parseWorkerKind(a scriptCommand) *pb.WorkerKind {
	return &pb.WorkerKind{Labels: parseLabels(a.listArg("labels")), Slots: uint32(a.intArg("slots"))}
}

func parseLabels(words []string) map[string]string {
	out := map[string]string{}
	for _, w := range words {
		key, value, _ := strings.Cut(w, ":")
		out[key] = value
	}
	return out
}

func buildJobIdentity(a scriptCommand) *workpb.JobIdentity {
	spec := &pb.JobSpec{Stages: []*pb.Stage{{Name: a.named["spec"] + a.named["uploads"]}}}
	if folder := a.named["into"]; folder != "" {
		spec.Incremental, spec.Sink = true, &pb.Sink{Files: &pb.FileSink{Folder: folder}}
		if a.hasWord("overwrite") {
			spec.Sink.Files.IfExists = pb.IfExists_IF_EXISTS_OVERWRITE
		}
	}
	return jobspec.ComputeIdentity(&pb.SubmitJobRequest{Spec: spec, PlanOnly: a.hasWord("plan-only")}, nil)
}

func (h *harness) buildJobSubmitted(a scriptCommand) ledger.JobSubmitted {
	weight, _ := strconv.ParseFloat(a.named["weight"], 64)
	var stepLimits []*pb.StepLimits
	if rate := a.named["step-rate"]; rate != "" {
		stepLimits = []*pb.StepLimits{{Rate: mustParseRate(strings.TrimPrefix(rate, "none")), Concurrency: uint32(a.intArg("limit"))}}
	}
	return ledger.JobSubmitted{
		FirstStepNeeds: resources.Totals{CPUs: int(a.intArg("cpus")), MemoryBytes: a.intArg("step-mib") << 20},
		Key:            a.named["key"], IsTemporaryKey: a.hasWord("temporary"), Spec: []byte(a.named["spec"]), PlanOnly: a.hasWord("plan-only"), Uploads: []byte(a.named["uploads"]),
		Shape: jobspec.Shape(a.named["shape"]),
		Settings: &facts.JobSettings{
			Priority: int32(a.intArg("priority")), Weight: weight,
			StartAfter: model.DurationOrNil(a.durationArg("start-after")), BatchDelay: model.DurationOrNil(a.durationArg("delay")),
			MaxAttempts: uint32(a.intArg("attempts")), MaxBad: &facts.BadRecordLimit{MaxRecords: uint64(a.intArg("bad")), Fraction: float64(a.intArg("share")) / 100},
			RequiredLabels: parseLabels(a.listArg("labels")), PlanningProcessors: a.listArg("requires"),
			User: a.named["user"], ReadOnce: a.hasWord("once"), RetainBytes: a.intArg("retain"), Speculate: speculationSetting(a.hasWord("speculate"), a.hasWord("no-speculate")), Retention: model.DurationOrNil(a.durationArg("for")),
			Limits: &pb.Limits{
				Deadline: model.DurationOrNil(a.durationArg("deadline")), BatchTimeout: model.DurationOrNil(a.durationArg("timeout")), MaxMemoryBytes: a.intArg("mib") << 20,
				RetryBudget: uint64(a.intArg("budget")), Concurrency: uint32(a.intArg("limit")), Rate: mustParseRate(a.named["rate"]),
			},
			Identity: buildJobIdentity(a), StepLimits: stepLimits,
			FinishBy: int64(a.durationArg("by")), IsStream: a.hasWord("stream"), IsRestartable: a.hasWord("sql"), CanReread: a.hasWord("rereads"),
			AwaitsReader: a.hasWord("awaits"),
			ReplacedJob:  uint64(a.intArg("replaces")), WriterJob: uint64(a.intArg("replaces")),
		},
	}
}

func (h *harness) buildWorkerAttached(a scriptCommand) ledger.Event {
	w, _ := h.parseWorker(a)
	h.sessionsByWorker[w]++
	session := h.sessionsByWorker[w]
	if a.named["session"] != "" {
		session = model.SessionID(a.intArg("session"))
	}
	e := ledger.WorkerAttached{Hello: workers.Hello{
		ID: w, Session: session, Incarnation: uint64(a.intArg("inc")), Slots: int(max(a.intArg("slots"), 1)),
		Labels: parseLabels(a.listArg("labels")), Processors: a.listArg("processors"), GPUs: int(a.intArg("gpus")), MemoryBytes: a.intArg("mib") << 20,
		SupervisorID: uint64(a.intArg("supervisor")), TimeUntilShutdown: a.durationArg("left"), Host: a.named["host"],
		LastCrash: workers.CrashReport{Count: uint32(a.intArg("crashes")), Reason: "was killed by SIGSEGV", WasDeliberateExit: a.named["fatal"] != ""},
	}}
	if a.hasWord("port") {
		e.ExchangeAddress = string(w) + ":1"
	}
	for _, state := range []string{"runs", "waits"} {
		for _, name := range a.listArg(state) {
			x := h.leaseByName(name)
			e.Leases = append(e.Leases, &workpb.HeldLease{Fence: x.Fence, Kind: x.Kind, Range: x.Range, Slots: x.Slots, GpuMask: x.GpuMask, SharesSlot: x.SharesSlot, RetriesOnOtherHost: x.RetriesOnOtherHost, HasStarted: state == "runs"})
		}
	}
	for _, verb := range []string{"done", "fatal"} {
		for _, name := range a.listArg(verb) {
			e.Outcomes = append(e.Outcomes, h.buildOutcome(scriptCommand{verb: verb, named: a.named}, name))
		}
	}
	return e
}

var outcomeClassesByVerb = map[string]model.OutcomeClass{
	"output-lost": model.ClassExpired, "plan": model.ClassDone, "done": model.ClassDone, "skip": model.ClassDoneWithSkips,
	"retryable": model.ClassRetryable, "fatal": model.ClassFatal, "memory": model.ClassKilledMemory, "diskfull": model.ClassDiskFull, "unavailable": model.ClassUnavailable,
	"missing": model.ClassInputMissing, "ineligible": model.ClassIneligible, "broken": model.ClassBadData, "bisected": model.ClassDone, "dead-lettered": model.ClassDone, "killed": model.ClassKilledTime, "return": model.ClassReturned, "stopped": model.ClassCancelled,
}

func (h *harness) buildOutcome(a scriptCommand, name string) *workpb.Outcome {
	class, known := outcomeClassesByVerb[a.verb]
	if !known {
		h.t.Fatalf("unknown command %q", a.verb)
	}
	x := h.leaseByName(name)
	records := x.Range.To - x.Range.From
	if a.named["stop"] != "" {
		records = a.intArg("stop") - x.Range.From
	}
	if a.named["records"] != "" {
		records = a.intArg("records")
	}
	o := &workpb.Outcome{
		Fence: x.Fence, Kind: x.Kind, Range: x.Range, Class: class, Elapsed: durationpb.New(a.durationArg("took")), NetworkWait: parseNetworkWait(a),
		Counters: &pb.Counters{RecordsIn: records, RecordsOut: records, RecordsSkipped: a.intArg("skipped")},
	}
	// Simulate a faulty worker that reports this outcome under another lease's fence.
	if other := a.named["fence"]; other != "" {
		o.Fence = h.leaseByName(other).Fence
	}
	o.MissingProcessor = a.named["missing"]
	if why, wider := a.named["why"], a.named["wider"]; why+wider != "" {
		o.Failure = &pb.Failure{Message: why, FailedInvocation: a.hasWord("invocation")}
		if kind := a.named["note"]; kind != "" {
			o.Failure.Notes = []*pb.Note{{Kind: kind}}
		}
		if wider != "" {
			o.Failure.Widenings = []*pb.Widening{{Wider: wider}}
		}
	}
	if value := a.named["output"]; value != "" {
		o.Output = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, BatchCount: 1, Bytes: max(a.intArg("bytes"), 1), Records: records}
		if strings.HasPrefix(value, "/") {
			o.Output.Object = value
		} else {
			o.Output.InlineData = []byte(value)
		}
		if o.Counters.BytesOut = o.Output.Bytes; a.hasWord("held") {
			o.Output.ShuffleServer = &workpb.ShuffleServer{Worker: a.positional[0]}
			o.Output.Partner = x.Partner
		}
	}
	if a.hasWord("partner-unreachable") {
		o.UnreachablePartner = x.Partner
	}
	for _, worker := range a.listArg("bypassed") {
		o.UnreachablePartner = &workpb.ShuffleServer{Worker: worker}
	}
	o.UnreachableShuffleServers = a.listArg("unreachable")
	if a.verb == "plan" || a.named["stages"] != "" {
		o.Plan, o.Counters = makePlan(a), nil
	}
	// The batch has stopped early. If the script also gives "why", the record at the stop has failed.
	if a.named["stop"] != "" {
		o.EarlyStop, o.Failure = &workpb.EarlyStop{Position: a.intArg("stop"), FailedTo: a.intArg("stop") + 1, Failure: o.Failure}, nil
	}
	if column := a.named["absent"]; column != "" {
		o.Counters.Notes = []*pb.Note{note.NewColumnReport("query", "id", note.ObservedColumnTypes{column: note.TypeAbsent}, nil)}
	}
	o.InputName = a.named["input"]
	switch call := parseCallItem(a); {
	case call == nil:
	case o.EarlyStop != nil:
		o.EarlyStop.FailedCall, o.EarlyStop.Failure.BadRecords = call, []*pb.BadRecord{{Record: call.Name, Reason: call.Error}}
	case o.Failure != nil:
		o.Class, o.Failure.BadRecords = model.ClassDoneWithSkips, []*pb.BadRecord{{Record: call.Name, Reason: call.Error}}
	default:
		o.NotableCalls = []*pb.Item{call}
	}
	o.IsLast = a.hasWord("last")
	o.LoadTime = model.DurationOrNil(a.durationArg("loading"))
	if value := a.named["letters"]; value != "" {
		o.DeadLetters = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, BatchCount: 1, Records: max(a.intArg("skipped"), 1), InlineData: []byte(value)}
		if strings.HasPrefix(value, "/") {
			o.DeadLetters.Object, o.DeadLetters.InlineData = value, nil
		}
	}
	for _, word := range a.listArg("cuts") {
		at, _ := strconv.ParseInt(word, 10, 64)
		o.SplitPoints = append(o.SplitPoints, at)
	}
	return o
}

func parseCallItem(a scriptCommand) *pb.Item {
	if a.named["item"] == "" {
		return nil
	}
	return &pb.Item{Name: a.named["item"], Attempts: 1, Time: durationpb.New(a.durationArg("took")), Error: a.named["why"]}
}

// speculationSetting returns a job's setting for speculation, or nil if the script doesn't set it.
func speculationSetting(on, off bool) *bool {
	if on || off {
		return &on
	}
	return nil
}

func mustParseRate(text string) *pb.Rate {
	rate, err := jobspec.ParseScalarMessage[*pb.Rate](text)
	if err != nil {
		panic(err)
	}
	return rate
}

// parseNetworkWait returns the network wait for arguments such as "link=5s via=store". The default is the link to the
// coordinator.
func parseNetworkWait(a scriptCommand) *workpb.NetworkWait {
	if a.named["link"] == "" {
		return nil
	}
	via := workpb.Link_value["LINK_"+strings.ToUpper(cmp.Or(a.named["via"], "coordinator"))]
	wait := &workpb.NetworkWait{Time: durationpb.New(a.durationArg("link")), Link: workpb.Link(via), ShuffleServer: a.named["shuffle_server"]}
	if wait.ShuffleServer != "" {
		wait.ShuffleServerTime = wait.Time
	}
	return wait
}
