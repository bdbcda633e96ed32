package jobspec

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestCheckSubmitted_ValidatesBookmarkOptions(t *testing.T) {
	const files, keyed = `source {files: "a"} `, `incremental: true bookmark: "k" `
	for text, want := range map[string]string{
		files + keyed + `start_over: true if_changed: [IF_CHANGED_KEEP, IF_CHANGED_ADD]`: "",
		files + `incremental: true sink {files {folder: "o"}}`:                           "",
		keyed + `source {lists {values: "a"}}`:                                           "",
		files + `incremental: true`:                                                      "add --key",
		files + `incremental: true sink {webhook {url: "http://h"}}`:                     "add --key",
		files + `follow {} if_changed: IF_CHANGED_KEEP`:                                  "add --key",
		files + `follow {} bookmark: "k" if_changed: IF_CHANGED_SKIP`:                    "can only be keep",
		files + `follow {} if_changed: IF_CHANGED_ADD`:                                   "",
		files + keyed + `if_changed: [IF_CHANGED_ADD, IF_CHANGED_SKIP]`:                  "both add and skip",
		files + keyed + `if_changed: [IF_CHANGED_REPLACE, 3]`:                            "replace together with",
		files + `follow {} bookmark: "k" if_changed: IF_CHANGED_REPLACE`:                 "can only be keep",
		files + keyed + `if_changed: 9`:                                                  "unknown value",
		files + keyed + `sink {files {folder: "o" if_exists: 3}}`:                        "would delete rows",
		keyed + `source {stdin: true}`:                                                   "can't tell what is new",
		keyed + `source {range {to: 1}}`:                                                 "can't tell what is new",
		`source {stdin: true} follow {} bookmark: "k"`:                                   "reads a pipe",
	} {
		got := CheckSubmitted(parseTextSpec(t, `stages {command: "cat"} `+text)).Error()
		if (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", text, got, want)
		}
	}
}

func TestIdentity_RelatesRunsThatShareBookmark(t *testing.T) {
	const same = `incremental: true sink {files {folder: "/o"}} `
	identity := func(text string) *workpb.JobIdentity {
		return ComputeIdentity(&pb.SubmitJobRequest{Spec: parseTextSpec(t, text)}, nil)
	}
	type meeting struct{ shares, continues, endsRetries bool }
	for later, want := range map[string]meeting{
		same + `retries: 9 if_changed: IF_CHANGED_ADD`:                {true, true, false},
		same + `stages {sql: "x"}`:                                    {true, false, false},
		same + `bookmark: "k"`:                                        {},
		`incremental: true sink {files {folder: "/p"}}`:               {},
		`incremental: true sink {files {folder: "/o/" if_exists: 2}}`: {true, false, true},
		`sink {files {folder: "/o" if_exists: 2}}`:                    {false, false, true},
	} {
		a, b := identity(same), identity(later)
		if got := (meeting{SameBookmark(a, b), ShouldResumeEarlierRun(a, b), Supersedes(b, a, true, true)}); got != want {
			t.Errorf("%s: got %+v, want %+v", later, got, want)
		}
	}
}
