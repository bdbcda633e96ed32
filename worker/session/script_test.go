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

// TestScripts runs the scripts in testdata. A line has a time in seconds and an event.
func TestScripts(t *testing.T) { scripttest.Run(t, "> ", newPlayer) }

func newPlayer(t *testing.T) scripttest.Player {
	var m *Machine
	return func(line string) (effects []string) {
		words := strings.Fields(line)
		if words[0] == "config" {
			m = New(configOf(t, words[1:]))
			return nil
		}
		seconds, err := strconv.ParseFloat(words[0], 64)
		if err != nil {
			t.Fatalf("%q: begin with the second", line)
		}
		for _, e := range m.Step(Time(seconds*float64(time.Second)), 1, eventOf(t, m, words[1:])) {
			effects = append(effects, told(e))
		}
		return effects
	}
}

func configOf(t *testing.T, words []string) Config {
	n := map[string]int64{}
	for _, w := range words {
		name, value, _ := strings.Cut(w, "=")
		n[name] = number(t, value)
	}
	return Config{Slots: int(n["slots"]), IdleExit: time.Duration(n["idle"]) * time.Second, Until: Time(n["until"]) * Time(time.Second)}
}

// number parses an integer. It returns 0 for an empty string.
func number(t *testing.T, s string) int64 {
	if s == "" {
		return 0
	}
	n, err := strconv.ParseInt(s, 10, 64)
	if err != nil {
		t.Fatalf("%q is no number", s)
	}
	return n
}

// fenceOf parses lease@term. The term defaults to 1.
func fenceOf(t *testing.T, s string) Fence {
	lease, term, given := strings.Cut(s, "@")
	f := Fence{Term: 1, Lease: uint64(number(t, lease))}
	if given {
		f.Term = uint64(number(t, term))
	}
	return f
}

// each converts each element of a comma-separated list.
func each[T any](list string, convert func(string) T) []T {
	var all []T
	for s := range strings.SplitSeq(list, ",") {
		if s != "" {
			all = append(all, convert(s))
		}
	}
	return all
}

func eventOf(t *testing.T, m *Machine, words []string) Event {
	switch words[0] {
	case "tick":
		return Ticked{}
	case "bytes":
		at := func(word string) Time { return Time(time.Duration(number(t, word)) * time.Second) }
		return Heard{Number(number(t, words[1])), at(words[2]), at(words[3])}
	case "progressed":
		return Progressed{}
	case "opened":
		return Opened{Number(number(t, words[1]))}
	case "led":
		return Led{uint64(number(t, words[1]))}
	case "drain":
		return DrainAsked{Within: time.Duration(number(t, words[1])) * time.Second}
	case "finished":
		f := Finished{Fence: fenceOf(t, words[1]), Result: words[2]}
		if len(words) > 3 {
			f.Bytes = number(t, words[3])
		}
		return f
	case "say":
		return Received{m.Session(), responseOf(t, words[1:])}
	}
	if why := slices.Index(breaks, words[0]); why >= 0 {
		return Broken{Number(number(t, words[1])), Break(why)}
	}
	t.Fatalf("%q is no event", words[0])
	return nil
}

// breaks holds the word that scripts use for each value of Break.
var breaks = []string{Lost: "broken", Elsewhere: "elsewhere", Refused: "refused", RefusedPermanently: "refused-permanently"}

// responseOf parses a message from the coordinator, given as words of the form name=value.
func responseOf(t *testing.T, words []string) Response {
	r, term := Response{}, uint64(1)
	fences := func(list string) []Fence { return each(list, func(s string) Fence { return fenceOf(t, s) }) }
	for _, w := range words {
		name, value, _ := strings.Cut(w, "=")
		switch name {
		case "term": // in a script, "term" must come before "attached"
			term = uint64(number(t, value))
		case "attached":
			r.Attached = &Attached{Term: term, Lease: 10 * time.Second, Heartbeat: time.Second, Keep: fences(value)}
		case "grant": // each grant has the form lease*slots; a slot sharer has 0 slots
			r.Grants = each(value, func(s string) Lease {
				fence, slots, _ := strings.Cut(s, "*")
				return Lease{Fence: fenceOf(t, fence), Slots: int(number(t, slots)), SlotSharer: slots == "0"}
			})
		case "ack", "refuse":
			r.Acks = append(r.Acks, each(value, func(s string) Ack { return Ack{fenceOf(t, s), name == "refuse"} })...)
		case "revoke", "revoke-if-waiting":
			r.Revokes = append(r.Revokes, each(value, func(s string) Revoke { return Revoke{fenceOf(t, s), name != "revoke"} })...)
		case "heard":
			r.Heartbeat = uint64(number(t, value))
		case "drain":
			r.Drain, r.DrainWithin = true, time.Duration(number(t, value))*time.Second
		case "drain-without-deadline":
			r.Drain, r.DrainWithin = true, time.Duration(never)
		case "grant-stream":
			r.Grants = append(r.Grants, Lease{Fence: fenceOf(t, value), Stream: true})
		default:
			t.Fatalf("%q is nothing that a coordinator says", w)
		}
	}
	return r
}

func fenceText(f Fence) string {
	if f.Term == 1 {
		return fmt.Sprint(f.Lease)
	}
	return fmt.Sprintf("%d@%d", f.Lease, f.Term)
}

// told formats an effect as it appears in scripts.
func told(e Effect) string {
	switch e := e.(type) {
	case Connect:
		return fmt.Sprintf("connect %d", e.Session)
	case Send:
		return fmt.Sprintf("send %d: %s", e.Session, messageText(e.Message))
	case SendHeartbeat:
		if !e.Progress {
			return fmt.Sprintf("measure %d: %d", e.Session, e.Sequence)
		}
		return fmt.Sprintf("heartbeat %d: %d", e.Session, e.Sequence)
	case Start:
		return "start " + fenceText(e.Lease.Fence)
	case Kill:
		if e.Leaving {
			return "kill, since the worker leaves, " + fenceText(e.Fence)
		}
		return "kill " + fenceText(e.Fence)
	case Discard:
		return "discard " + outcomeText(e.Outcome)
	case Leave:
		return strings.TrimSuffix("leave: "+string(e.Why), ": ")
	case GiveUp:
		return "give up"
	case WakeAt:
		return fmt.Sprintf("wake at %.3g", float64(e.At)/float64(time.Second))
	}
	return fmt.Sprintf("%#v", e)
}

func outcomeText(o Outcome) string {
	if o.Result == nil {
		return fenceText(o.Lease.Fence) + " returned"
	}
	return fmt.Sprintf("%s %v", fenceText(o.Lease.Fence), o.Result)
}

func messageText(m Message) string {
	var parts []string
	if a := m.Attach; a != nil {
		has := []string{"attach"}
		if a.TimeLeft > 0 {
			has = append(has, fmt.Sprint(a.TimeLeft, " left"))
		}
		for _, h := range a.Leases {
			state := "waiting"
			if h.Started {
				state = "started"
			}
			has = append(has, state+" "+fenceText(h.Lease.Fence))
		}
		parts = append(parts, strings.Join(has, ", "))
	}
	if m.Credit > 0 {
		parts = append(parts, fmt.Sprintf("credit %d, %v ahead", m.Credit, m.Ahead))
	}
	for _, o := range m.Outcomes {
		parts = append(parts, outcomeText(o))
	}
	if m.Drain {
		parts = append(parts, "drain")
	}
	return strings.Join(parts, "; ")
}
