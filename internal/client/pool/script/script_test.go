package script

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/client/pool"
)

func newTestLauncher(t *testing.T, body string) *Launcher {
	dir := t.TempDir()
	path := filepath.Join(dir, "launcher")
	if err := os.WriteFile(path, []byte("#!/bin/sh\n"+body), 0o700); err != nil {
		t.Fatal(err)
	}
	l, err := New(path, "p", dir)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func TestScript_ParsesListOutputAndErrors(t *testing.T) {
	for body, want := range map[string]string{
		`printf "1 $POOL_ID-a pending no nodes\n\n2 other pending\n3 p-b ended"`: fmt.Sprintf("[{1 p-a %d no nodes false false} {3 p-b %d  false false}] <nil>", pool.Pending, pool.Ended),
		`echo 1 p-a Q`:                          `printed "1 p-a Q"`,
		`echo first >&2; echo last >&2; exit 1`: "list: last",
		`exit 3`:                                "list: exit status 3",
		`exec yes 2>/dev/null`:                  "more than",
	} {
		if got := fmt.Sprint(newTestLauncher(t, body).List(t.Context())); !strings.Contains(got, want) {
			t.Errorf("%s: %s, want %s", body, got, want)
		}
	}
}

func TestScript_ReceivesStartAndCancelArguments(t *testing.T) {
	l := newTestLauncher(t, `printf '[%s]' "$@" >&2; exit 1`)
	for want, err := range map[string]error{
		"[cancel][7]": l.Cancel(t.Context(), pool.Allocation{ID: "7"}),
		fmt.Sprintf("[start][p-a][%s][worker][--token=%s][a b]", l.executablePath, l.TokenFile): l.Start(t.Context(), pool.Worker{Name: "p-a", Args: []string{"a b"}}),
	} {
		if !strings.HasSuffix(fmt.Sprint(err), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}

func FuzzParseList(f *testing.F) {
	f.Add("1 p-a pending no nodes\n2 q-a running\n")
	f.Fuzz(func(t *testing.T, text string) {
		list, _ := parseList(text, "p")
		for _, a := range list {
			if a.ID == "" || !strings.HasPrefix(a.WorkerName, "p-") {
				t.Error(a)
			}
		}
	})
}
