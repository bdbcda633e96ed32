package function

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func emitWords(_ context.Context, line string, emit func(string, int64)) error {
	for word := range strings.FieldsSeq(line) {
		emit(word, 1)
	}
	return nil
}

func add[N int64 | float64 | uint8](a, b N) N { return a + b }

func TestKeyed_CountsWords(t *testing.T) {
	f := Keyed("words", emitWords, add)
	got := runAllKeyedPhases(t, f, linesInput("to be or\nnot to be\n"), linesInput("be\n"), linesInput(""), linesInput("or so\n"))
	if want := []string{"be,3", "not,1", "or,2", "so,1", "to,2"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	info := f.info
	if !info.IsKeyed || len(info.ResultColumns) != 2 || info.ResultColumns[0].GetType() != "VARCHAR" || info.ResultColumns[1].GetType() != "BIGINT" {
		t.Errorf("info is %v", info)
	}
}

func TestKeyed_SpillsAtMemoryLimit(t *testing.T) {
	f := Keyed("words", emitWords, add)
	want := map[string]int{}
	var text strings.Builder
	for i := range 300_000 {
		word := "a-word-that-is-rather-long-" + strconv.Itoa(i%90_000)
		want[word]++
		text.WriteString(word + "\n")
	}
	out, a := &recordingOutput{}, newAttempt(t)
	a.MemoryBytes = 4 << 20
	if err := newPhaseStep(t, f, mapPhase).Run(t.Context(), &a.Attempt, linesInput(text.String()), out); err != nil {
		t.Fatal(err)
	}
	got := runReducePhase(t, f, out)
	for i, word := range slices.Sorted(maps.Keys(want)) {
		if row := fmt.Sprintf("%s,%d", word, want[word]); got[i] != row {
			t.Fatalf("row %d is %q, want %q", i, got[i], row)
		}
	}
}

func runReducePhase(t *testing.T, f Function, outs ...*recordingOutput) []string {
	t.Helper()
	in := linesInput()
	in.Format = pb.Format_FORMAT_ARROW
	for _, out := range outs {
		in.Parts = append(in.Parts, out.part())
	}
	result, _, err := runPhase(t, f, reducePhase, in)
	if err != nil {
		t.Fatal(err)
	}
	return result.rows()
}

func TestKeyed_SortsIntegerKeysNumerically(t *testing.T) {
	signed := Keyed("signed", func(_ context.Context, line string, emit func(int32, uint8)) error {
		n, err := strconv.Atoi(line)
		emit(int32(n), 1)
		return err
	}, add)
	got := runAllKeyedPhases(t, signed, linesInput("5\n-1\n300\n"), linesInput("-70000\n5\n"))
	if want := []string{"-70000,1", "-1,1", "5,2", "300,1"}; !slices.Equal(got, want) {
		t.Errorf("got %q", got)
	}
	unsigned := Keyed("unsigned", func(_ context.Context, line string, emit func(uint64, float64)) error {
		n, err := strconv.ParseUint(line, 10, 64)
		emit(n, 0.5)
		return err
	}, add)
	got = runAllKeyedPhases(t, unsigned, linesInput("18446744073709551615\n0\n"), linesInput("0\n"))
	if want := []string{"0,1", "18446744073709551615,0.5"}; !slices.Equal(got, want) {
		t.Errorf("got %q", got)
	}
}

type stats struct {
	Low  float64  `json:"low"`
	Seen []string `json:"seen"`
	Any  bool     `json:"any"`
	Last int64    `json:"last"`
}

func TestKeyed_CombinesStructValues(t *testing.T) {
	f := Keyed("stats", func(_ context.Context, line string, emit func(string, stats)) error {
		key, text, _ := strings.Cut(line, "=")
		n, err := strconv.ParseFloat(text, 64)
		emit(key, stats{Low: n, Seen: []string{text}, Any: n > 2, Last: int64(n)})
		return err
	}, func(a, b stats) stats {
		return stats{min(a.Low, b.Low), append(a.Seen, b.Seen...), a.Any || b.Any, b.Last}
	})
	got := runAllKeyedPhases(t, f, linesInput("a=2\nb=7\n"), linesInput("a=1\n"), linesInput("a=3\n"))
	if len(got) != 2 || !strings.HasPrefix(got[0], `a,1,["2","1","3"],true,3`) || !strings.HasPrefix(got[1], `b,7,["7"],true`) {
		t.Errorf("got %q", got)
	}
}

// span has its own encoding, and only unexported fields.
type span struct{ from, to uint32 }

func (s span) MarshalBinary() ([]byte, error) {
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(nil, s.from), s.to), nil
}

func (s *span) UnmarshalBinary(b []byte) error {
	if len(b) != 8 {
		return errors.New("a span has 8 bytes")
	}
	s.from, s.to = binary.BigEndian.Uint32(b), binary.BigEndian.Uint32(b[4:])
	return nil
}

func (s span) MarshalText() ([]byte, error) { return fmt.Appendf(nil, "%d-%d", s.from, s.to), nil }

func TestKeyed_UsesCustomValueCodec(t *testing.T) {
	f := Keyed("spans", func(_ context.Context, line string, emit func(string, span)) error {
		n, err := strconv.Atoi(line)
		emit("all", span{uint32(n), uint32(n)})
		return err
	}, func(a, b span) span { return span{min(a.from, b.from), max(a.to, b.to)} })
	got := runAllKeyedPhases(t, f, linesInput("5\n9\n"), linesInput("2\n"), linesInput("7\n"))
	if !slices.Equal(got, []string{"all,2-9"}) {
		t.Errorf("got %q", got)
	}
}

func TestKeyed_CombinesInSourceOrder(t *testing.T) {
	f := Keyed("order", func(_ context.Context, line string, emit func(string, string)) error { emit("k", line); return nil },
		func(a, b string) string { return a + b })
	if got := runAllKeyedPhases(t, f, linesInput("a\nb\n"), linesInput("c\n"), linesInput("d\n"), linesInput("e\n")); !slices.Equal(got, []string{"k,abcde"}) {
		t.Errorf("got %q", got)
	}
}

func TestRegistry_ReportsAllInvalidFunctions(t *testing.T) {
	type lossy struct {
		Kept int
		lost int
	}
	_ = lossy{lost: 1}
	good := Keyed("words", emitWords, add)
	_, err := NewRegistry(
		good, good,
		Map("", func(context.Context, string, func(string)) error { return nil }),
		Map("in", func(context.Context, int, func(string)) error { return nil }),
		Map("out", func(context.Context, string, func(map[string]int)) error { return nil }),
		Keyed("value", func(context.Context, string, func(string, chan int)) error { return nil }, func(a, _ chan int) chan int { return a }),
		Keyed("lossy", func(context.Context, string, func(string, lossy)) error { return nil }, func(a, _ lossy) lossy { return a }),
	)
	for _, want := range []string{
		"words is given twice", "1 to 63 bytes", "not int", "not map[string]int", "can't be of type chan int", "lost would be lost",
	} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("not told: %s, in %v", want, err)
		}
	}
	r, err := NewRegistry(good)
	if err != nil {
		t.Fatal(err)
	}
	if info, ok := r.Lookup("words"); !ok || !info.IsKeyed {
		t.Errorf("Lookup gives %v, %v", info, ok)
	}
	if _, ok := r.Lookup("other"); ok {
		t.Error("an unknown function is found")
	}
	if !slices.Equal(r.Names(), []string{"words"}) {
		t.Errorf("names are %q", r.Names())
	}
}
