package function

import (
	"context"
	"encoding/json"
	"strings"
	"testing"
	"time"
)

type nullableLine struct {
	Price float64
	Next  *nullableLine
}

type nullableOrder struct {
	Cents    int
	Paid     bool
	At       time.Time
	Quoted   int `json:"quoted,string"`
	Pointer  *int
	Empty    int       `json:"empty,omitempty"`
	Zero     time.Time `json:"zero,omitzero"`
	Ignored  int       `json:"-"`
	Text     string
	Raw      json.RawMessage
	Any      any
	Bytes    []byte
	Lines    []nullableLine
	Counts   map[string]int `json:",omitempty"`
	Optional []*int
	Über     int
	*nullableLine
}

func TestJSONNull_IsBadRecordIfItWouldBecomeZero(t *testing.T) {
	f := Map("f", func(context.Context, nullableOrder, func(string)) error { return nil })
	for line, wantPath := range map[string]string{
		`{"Cents":null}`: "Cents", `{ "text" : "}\"", "cents" : null }`: "cents", `{"\u0043ents":null}`: "Cents", `{"Paid":null}`: "Paid",
		`{"über":null}`: "über", `{"At":null}`: "At", `{"quoted":null}`: "quoted", `{"quoted":"null"}`: "quoted", `{"Counts":{"a":1,"b":null}}`: "Counts.b",
		`{"Lines":[{},{"Next":{"Next":null,"Price":null}}]}`: "Lines[1].Next.Price",

		`{}`: "", `{"Pointer":null,"empty":null,"zero":null,"Ignored":null,"unknown":{"Cents":null}}`: "", `{"Text":"\"Cents\":null"}`: "",
		`{"Text":null,"Raw":null,"Any":{"Cents":null},"Bytes":"null","Lines":null,"Counts":null,"Optional":[null],"Lines":[null]}`: "",
	} {
		a := newAttempt(t)
		a.maySkip = 1
		if err := newPhaseStep(t, f, mapPhase).Run(t.Context(), &a.Attempt, fileInput(t, "a.jsonl", line+"\n"), &recordingOutput{}); err != nil {
			t.Fatal(err)
		}
		var gotPath string
		for _, bad := range a.bad {
			gotPath, _, _ = strings.Cut(bad.Reason, " is null")
		}
		if gotPath != wantPath {
			t.Errorf("%s: got a null at %q, want %q", line, gotPath, wantPath)
		}
	}
}

func TestNullInColumn_FollowsSameRuleAsJSON(t *testing.T) {
	type row struct {
		Empty int `json:"empty,omitempty"`
		Line  nullableLine
	}
	f := Map("f", func(_ context.Context, _ row, emit func(string)) error { emit("good"); return nil })
	a, out := newAttempt(t), &recordingOutput{}
	a.maySkip = 1
	in := csvAsArrowInput(t, "empty,line\n,{}\n1,\"{\"\"Price\"\":null}\"\n")
	err := newPhaseStep(t, f, mapPhase).Run(t.Context(), &a.Attempt, in, out)
	if err != nil || out.text.String() != "good\n" || len(a.bad) != 1 || !strings.Contains(a.bad[0].Reason, "Price is null") {
		t.Errorf("got %q, %v, and the bad records %v", out.text.String(), err, a.bad)
	}
}
