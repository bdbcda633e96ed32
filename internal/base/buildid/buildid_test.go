package buildid

import (
	"os"
	"os/exec"
	"strings"
	"testing"
)

func TestCurrent_MatchesGoToolBuildID(t *testing.T) {
	printed, err := exec.Command("go", "tool", "buildid", os.Args[0]).Output()
	if err != nil {
		t.Fatal(err)
	}
	if got := Current(); len(got) != 8 || !strings.HasSuffix(string(printed), got+"\n") {
		t.Errorf("got %q, want the end of %s", got, printed)
	}
}

func TestReadBuildID_HandlesNonELFFiles(t *testing.T) {
	id := strings.Repeat("aaaaaaaaaaaaaaaaaaaa/", 3) + "bbbbbbbbbbbb1234-_78"
	for program, want := range map[string]string{"\xff Go build ID: \"" + id + "\"\n": "1234-_78", "no ID": ""} {
		if got := readBuildID(strings.NewReader(program)); got != want {
			t.Errorf("%q: got %q, want %q", program, got, want)
		}
	}
}
