package coordinator

// Many stored fields matter only in rare situations, so no result of a continued job would show that they are lost.
// These tests apply a few rules to every field in the logs of all fixtures instead.

import (
	"bytes"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/coordinator/log/consensus"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// storedLog is the log of a coordinator's store in a fixture.
type storedLog struct {
	folder   string
	snapshot []byte       // nil if the log has none
	facts    []state.Fact // after the snapshot
}

func readStoredLogs(t *testing.T) []storedLog {
	const releases = "../internal/tests/e2e/testdata/releases/"
	var logs []storedLog
	for _, folder := range must.Get(filepath.Glob(releases + "*/*/*/log")) {
		stored := storedLog{folder: strings.TrimPrefix(folder, releases)}
		must.Get(log.Check(t.Context(), storedFixture(folder).loadLog(t, ".."), func(n consensus.Notification) {
			switch n := n.(type) {
			case consensus.StateRestored:
				stored.snapshot, stored.facts = n.State, nil
			case consensus.Facts:
				for _, encoded := range n { // no fixture has a fact that is split into chunks
					stored.facts = append(stored.facts, must.Get(state.DecodeFact(encoded)))
				}
			}
		}))
		logs = append(logs, stored)
	}
	return logs
}

// storedValues counts how often each field has each value in some messages, at any depth. It reports unknown fields.
func (l storedLog) storedValues(t *testing.T, messages ...proto.Message) map[[2]string]int {
	counts := map[[2]string]int{}
	for _, m := range messages {
		must.OK(t, protorange.Range(m.ProtoReflect(), func(path protopath.Values) error {
			switch last := path.Index(-1); last.Step.Kind() {
			case protopath.UnknownAccessStep:
				t.Errorf("%s: %s has the unknown fields %x", l.folder, path.Path, last.Value.Bytes())
			case protopath.FieldAccessStep:
				field, value := last.Step.FieldDescriptor(), ""
				if field.Message() == nil && !field.IsList() {
					value = last.Value.String()
				}
				counts[[2]string{shortFieldName(field), value}]++
			}
			return nil
		}))
	}
	return counts
}

func shortFieldName(field protoreflect.FieldDescriptor) string {
	return string(field.Parent().Name() + "." + field.Name())
}

// The coordinator itself accepts unknown fields in plans, so that a worker can't make its log unreadable.
func TestUpgrade_KnowsEveryStoredField(t *testing.T) {
	missing := strings.Fields(`Plan.follows_go_json DataFolder.listing_digest RangeFailed.fails_job
		ResultHeld.at ResultHeld.request_hash Column.century_guessed Column.refuses_nanoseconds StreamStep.awaited_files
		StreamStep.rejects_preamble StreamStep.source_time FunctionStep.reads_base64 FunctionStep.checks_utf8 ExistingFiles.empty_text`)
	for _, l := range readStoredLogs(t) {
		for value := range l.storedValues(t, l.facts...) {
			missing = slices.DeleteFunc(missing, func(field string) bool { return field == value[0] })
		}
	}
	if len(missing) > 0 {
		t.Errorf("no fixture has the fields %s; were they renamed?", missing)
	}
}

func TestUpgrade_KeepsEveryValueOfStoredSnapshots(t *testing.T) {
	for _, l := range readStoredLogs(t) {
		if l.snapshot == nil {
			continue
		}
		var stored, saved facts.Snapshot
		must.OK(t, proto.Unmarshal(l.snapshot, &stored))
		must.OK(t, proto.Unmarshal(must.Get(state.FromSnapshot(l.snapshot)).EncodeSnapshot(), &saved))
		kept := l.storedValues(t, &saved)
		for value, count := range l.storedValues(t, &stored) {
			if kept[value] < count {
				t.Errorf("%s: the snapshot has %s = %.100q %d times, but its state only %d times", l.folder, value[0], value[1], count, kept[value])
			}
		}
	}
}

// fieldsWithoutEffect are the fields of facts that change the state only in situations that no fixture has.
var fieldsWithoutEffect = []string{"RangeCrashed.kind", "RangeFailed.fails_job"}

// Each field of a fact must change the state in at least one of the places where a release has logged it.
func TestUpgrade_AppliesEveryFieldOfStoredFacts(t *testing.T) {
	hasEffect := map[string]bool{}
	for _, l := range readStoredLogs(t) {
		if l.snapshot != nil { // too large to copy this often
			continue
		}
		s := state.New()
		for _, fact := range l.facts {
			before := s.EncodeSnapshot()
			apply := func(f state.Fact) []byte {
				copied := must.Get(state.FromSnapshot(before))
				if copied.Apply(f) != nil {
					return nil
				}
				return copied.EncodeSnapshot()
			}
			for field := range fact.ProtoReflect().Range {
				if name := shortFieldName(field); !hasEffect[name] {
					without := proto.Clone(fact)
					without.ProtoReflect().Clear(field)
					hasEffect[name] = !bytes.Equal(apply(without), apply(proto.Clone(fact)))
				}
			}
			must.OK(t, s.Apply(fact))
		}
	}

	maps.DeleteFunc(hasEffect, func(field string, has bool) bool { return has || slices.Contains(fieldsWithoutEffect, field) })
	if len(hasEffect) > 0 {
		t.Errorf("the state ignores the fields %s", slices.Sorted(maps.Keys(hasEffect)))
	}
}
