package session

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/scripttest"
)

// TestMachine_Scripts runs the scripts in testdata. A line has a time in seconds and an event.
func TestMachine_Scripts(t *testing.T) { scripttest.Run(t, "> ", newPlayer) }

func newPlayer(t *testing.T) scripttest.LineHandler {
	var m *Machine
	return func(line string) (orders []string) {
		words := strings.Fields(line)
		if words[0] == "config" {
			m = New(parseConfig(t, words[1:]))
			return nil
		}
		seconds, err := strconv.ParseFloat(words[0], 64)
		if err != nil {
			t.Fatalf("%q: begin with the second", line)
		}
		for _, e := range m.Step(Time(seconds*float64(time.Second)), 1, parseEvent(t, m, words[1:])) {
			orders = append(orders, formatOrder(e))
		}
		return orders
	}
}

func parseConfig(t *testing.T, words []string) Config {
	n := map[string]int64{}
	for _, w := range words {
		name, value, _ := strings.Cut(w, "=")
		n[name] = parseInt(t, value)
	}
	return Config{
		Slots: int(n["slots"]), IdleTimeout: time.Duration(n["idle"]) * time.Second, ExitDeadline: Time(n["until"]) * Time(time.Second),
		ServesCalls: n["calls"] > 0,
	}
}

// parseInt parses an integer. It returns 0 for an empty string.
func parseInt(t *testing.T, s string) int64 {
	if s == "" {
		return 0
	}
	n, err := strconv.ParseInt(s, 10, 64)
	if err != nil {
		t.Fatalf("%q is no number", s)
	}
	return n
}

// parseFence parses lease@term. The term defaults to 1.
func parseFence(t *testing.T, s string) Fence {
	lease, term, given := strings.Cut(s, "@")
	f := Fence{Term: 1, LeaseNumber: uint64(parseInt(t, lease))}
	if given {
		f.Term = uint64(parseInt(t, term))
	}
	return f
}

// parseList converts each element of a comma-separated list.
func parseList[T any](list string, convert func(string) T) []T {
	var all []T
	for s := range strings.SplitSeq(list, ",") {
		if s != "" {
			all = append(all, convert(s))
		}
	}
	return all
}

func parseEvent(t *testing.T, m *Machine, words []string) Event {
	switch words[0] {
	case "tick":
		return Ticked{}
	case "bytes":
		at := func(word string) Time { return Time(time.Duration(parseInt(t, word)) * time.Second) }
		return BytesReceived{Number(parseInt(t, words[1])), at(words[2]), at(words[3])}
	case "progressed":
		return UrgentProgressMade{}
	case "calls-served":
		return CallsServed{}
	case "calls-drained":
		return CallsDrained{}
	case "opened":
		return ConnectionOpened{Number(parseInt(t, words[1]))}
	case "led":
		return LeaderElected{uint64(parseInt(t, words[1]))}
	case "drain":
		return DrainRequested{GracePeriod: time.Duration(parseInt(t, words[1])) * time.Second}
	case "finished":
		f := LeaseFinished{Fence: parseFence(t, words[1]), Result: words[2]}
		if len(words) > 3 {
			f.ResultBytes = parseInt(t, words[3])
		}
		return f
	case "say":
		return ResponseReceived{m.SessionNumber(), parseResponse(t, words[1:])}
	}
	if why := slices.Index(breakReasonWords, words[0]); why >= 0 {
		return ConnectionBroken{Number(parseInt(t, words[1])), BreakReason(why)}
	}
	t.Fatalf("%q is no event", words[0])
	return nil
}

// breakReasonWords holds the word that scripts use for each value of BreakReason.
var breakReasonWords = []string{
	BreakTransient: "broken", BreakRedirected: "elsewhere", BreakRefusedTemporarily: "refused",
	BreakRefusedPermanently: "refused-permanently", BreakTimedOut: "timed-out",
}

// parseResponse parses a message from the coordinator, given as words of the form name=value.
func parseResponse(t *testing.T, words []string) CoordinatorResponse {
	r, term := CoordinatorResponse{}, uint64(1)
	fences := func(list string) []Fence { return parseList(list, func(s string) Fence { return parseFence(t, s) }) }
	for _, w := range words {
		name, value, _ := strings.Cut(w, "=")
		switch name {
		case "term": // in a script, "term" must come before "attached"
			term = uint64(parseInt(t, value))
		case "attached":
			r.Attached = &AttachResponse{LeaderTerm: term, LeaseDuration: 10 * time.Second, HeartbeatInterval: time.Second, LeasesToKeep: fences(value)}
		case "lease": // must follow "attached"
			r.Attached.LeaseDuration = time.Duration(parseInt(t, value)) * time.Second
		case "grant": // each grant has the form lease*slots; a slot-sharing lease has 0 slots
			r.Grants = parseList(value, func(s string) Lease {
				fence, slots, _ := strings.Cut(s, "*")
				return Lease{Fence: parseFence(t, fence), Slots: int(parseInt(t, slots)), SharesSlot: slots == "0"}
			})
		case "ack", "refuse":
			r.Acks = append(r.Acks, parseList(value, func(s string) OutcomeAck { return OutcomeAck{parseFence(t, s), name == "refuse"} })...)
		case "revoke", "revoke-if-waiting":
			r.Revocations = append(r.Revocations, parseList(value, func(s string) Revocation { return Revocation{parseFence(t, s), name != "revoke"} })...)
		case "heard":
			r.AckedHeartbeat = uint64(parseInt(t, value))
		case "drain":
			r.ShouldDrain, r.DrainGracePeriod = true, time.Duration(parseInt(t, value))*time.Second
		case "drain-without-deadline":
			r.ShouldDrain, r.DrainGracePeriod = true, time.Duration(never)
		case "grant-stream":
			r.Grants = append(r.Grants, Lease{Fence: parseFence(t, value), IsStream: true})
		default:
			t.Fatalf("%q is nothing that a coordinator says", w)
		}
	}
	return r
}

func formatFence(f Fence) string {
	if f.Term == 1 {
		return fmt.Sprint(f.LeaseNumber)
	}
	return fmt.Sprintf("%d@%d", f.LeaseNumber, f.Term)
}

// formatOrder formats an order as it appears in scripts.
func formatOrder(e Order) string {
	switch e := e.(type) {
	case OpenConnection:
		return fmt.Sprintf("connect %d", e.Session)
	case SendRequest:
		return fmt.Sprintf("send %d: %s", e.Session, formatMessage(e.Request))
	case SendHeartbeat:
		if !e.IncludeProgress {
			return fmt.Sprintf("measure %d: %d", e.Session, e.Sequence)
		}
		return fmt.Sprintf("heartbeat %d: %d", e.Session, e.Sequence)
	case StartLease:
		return "start " + formatFence(e.Lease.Fence)
	case HurryLease:
		return "hurry " + formatFence(e.Fence)
	case KillLease:
		if e.IsDrainTimeout {
			return "kill, since the worker leaves, " + formatFence(e.Fence)
		}
		return "kill " + formatFence(e.Fence)
	case DiscardOutput:
		return "discard " + formatOutcome(e.Outcome)
	case ExitAfterDrain:
		return strings.TrimSuffix("leave: "+string(e.Reason), ": ")
	case ExitAfterAttachRefused:
		return "give up"
	case ScheduleWake:
		return fmt.Sprintf("wake at %.3g", float64(e.At)/float64(time.Second))
	}
	return fmt.Sprintf("%#v", e)
}

func formatOutcome(o Outcome) string {
	if o.Result == nil {
		return formatFence(o.Lease.Fence) + " returned"
	}
	return fmt.Sprintf("%s %v", formatFence(o.Lease.Fence), o.Result)
}

func formatMessage(m WorkerRequest) string {
	var parts []string
	if a := m.Attach; a != nil {
		has := []string{"attach"}
		if a.RemainingRunTime > 0 {
			has = append(has, fmt.Sprint(a.RemainingRunTime, " left"))
		}
		for _, h := range a.Leases {
			state := "waiting"
			if h.HasStarted {
				state = "started"
			}
			has = append(has, state+" "+formatFence(h.Lease.Fence))
		}
		parts = append(parts, strings.Join(has, ", "))
	}
	if m.LeaseCredit > 0 {
		parts = append(parts, fmt.Sprintf("credit %d, %v ahead", m.LeaseCredit, m.MaxPrefetchDuration))
	}
	for _, o := range m.Outcomes {
		parts = append(parts, formatOutcome(o))
	}
	if m.IsDraining {
		parts = append(parts, "drain")
	}
	return strings.Join(parts, "; ")
}
