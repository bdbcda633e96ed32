package function

import (
	"context"
	"testing"
	"time"
)

func mapSignature[R, O any]() string {
	return Map("f", func(context.Context, R, func(O)) error { return nil }).info.Signature
}

func keyedSignature[K Key, V any]() string {
	return Keyed("f", func(context.Context, string, func(K, V)) error { return nil }, func(a, _ V) V { return a }).info.Signature
}

func TestSignature_IsEqualOnlyForCompatibleBuilds(t *testing.T) {
	type total struct{ Orders, Cents int64 }
	type renamed struct {
		Count int `json:"Orders"`
		Cents int
	}
	type reordered struct{ Cents, Orders int64 }
	type tree struct{ Children []*tree }

	// The builds of each row are compatible with each other, and with those of no other row.
	rowsBySignature := map[string]int{}
	for row, signatures := range [][]string{
		{mapSignature[string, string](), mapSignature[total, []byte]()},
		{mapSignature[string, total](), mapSignature[reordered, renamed]()},
		{mapSignature[string, reordered]()},
		{mapSignature[string, struct{ Orders, Cents, Tax int64 }]()},
		{mapSignature[string, struct{ Orders, Cents float64 }]()},
		{mapSignature[string, struct{ V string }]()},
		{mapSignature[string, struct{ V []string }]()},
		{mapSignature[string, struct{ V *[]time.Time }]()},
		{Batch("f", func(context.Context, *Input[string], func(total)) error { return nil }).info.Signature},
		{keyedSignature[string, total](), keyedSignature[string, renamed]()},
		{keyedSignature[string, reordered]()},
		{keyedSignature[int32, total](), keyedSignature[int64, total]()},
		{keyedSignature[uint64, total]()},
		{keyedSignature[string, string]()},
		{keyedSignature[string, time.Time]()}, // its result is text too, but it travels as bytes
		{keyedSignature[string, []total](), keyedSignature[string, []*reordered](), keyedSignature[string, []renamed]()},
		{keyedSignature[string, []struct{ Orders int64 }]()},
		{keyedSignature[string, [2]total]()},
		{keyedSignature[string, map[string]total]()},
		{keyedSignature[string, tree]()},
	} {
		if other, isTaken := rowsBySignature[signatures[0]]; isTaken {
			t.Errorf("rows %d and %d have the same signature", other, row)
		}
		rowsBySignature[signatures[0]] = row
		for _, signature := range signatures {
			if signature != signatures[0] {
				t.Errorf("row %d has the signatures %q", row, signatures)
			}
		}
	}
}

// Stored plans require a signature, so a new version of Millrace must compute the same one.
func TestSignature_IsStableAcrossVersions(t *testing.T) {
	type value struct {
		N     int64
		Shops map[string][]struct{ Name string }
	}
	if got, want := keyedSignature[string, value](), "8176c5ff46204895"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
