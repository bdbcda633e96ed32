package doneitems

import (
	"slices"
	"strconv"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/millrace/millrace/internal/engine/processor"
)

func TestSelection_SelectsRecordsWithoutEarlierSuccess(t *testing.T) {
	lines := rapid.SliceOf(rapid.SampledFrom([]string{"a,b", "ab,", ",ab", "\xff,", ","}))
	rapid.Check(t, func(t *rapid.T) {
		var hashes []byte
		var failed []int64
		succeeded, failedLast := map[string]int{}, map[string]int{}
		for range 5 {
			s, seen := NewSelection(hashes, failed, rapid.IntRange(1, 300).Draw(t, "room")), map[string]int{}
			var want []string
			for _, line := range lines.Draw(t, "input") {
				if seen[line]++; seen[line] > succeeded[line] {
					want = append(want, line)
				}
				fields := strings.Split(line, ",")
				if err := s.SelectUnlessDone(fields, func() processor.InvocationInput {
					return processor.InvocationInput{WholeRecordValues: []string{line}, ColumnValues: fields}
				}); err != nil {
					t.Fatal(err)
				}
			}
			own, failedBefore := s.SelectedValues()
			selected := int64(len(own.Values))
			if selected+s.DeferredRecords != int64(len(want)) || selected == 0 && s.DeferredRecords > 0 {
				t.Fatalf("%d are selected and %d left, want %q", selected, s.DeferredRecords, want)
			}
			var fresh, again []string
			for _, line := range want[:selected] {
				if failedLast[line]--; failedLast[line] >= 0 {
					again = append(again, line)
				} else {
					fresh = append(fresh, line)
				}
			}
			if want = slices.Concat(fresh, again); failedBefore != len(again) {
				t.Fatalf("%d have failed before, want %q", failedBefore, again)
			}
			hashes, failed, failedLast = s.BookmarkHashes(), nil, map[string]int{}
			for i := range selected {
				got, err := DecodeValues(own, i, i+1)
				if err != nil || !slices.Equal(got[0].WholeRecordValues, want[i:i+1]) || strings.Join(got[0].ColumnValues, ",") != want[i] {
					t.Fatalf("got %+v (%v), want %q", got, err, want[i])
				}
				if rapid.Bool().Draw(t, "fails") {
					failed = append(failed, i, i+1)
					failedLast[want[i]]++
				} else {
					succeeded[want[i]]++
				}
			}
		}
	})
}

func BenchmarkAMillionKnownValues(b *testing.B) {
	run := func(hashes []byte) []byte {
		s := NewSelection(hashes, nil, 1<<30)
		for i := range 1_000_000 {
			if err := s.SelectUnlessDone([]string{strconv.Itoa(i)}, func() processor.InvocationInput { return processor.InvocationInput{} }); err != nil {
				b.Fatal(err)
			}
		}
		return s.BookmarkHashes()
	}
	known := run(nil)
	for b.Loop() {
		run(known)
	}
}
