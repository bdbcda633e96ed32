package shellword

import (
	"os/exec"
	"strings"
	"testing"
)

func TestQuote_ShellReadsWordsBack(t *testing.T) {
	words := []string{"", "plain", "it's", "''", "a b\tc\nd", "caf\xe9", `$HOME \ "*" ~ ! {a,b}`}
	got, err := exec.Command("sh", "-c", `printf '%s|' `+Quote(words...)).Output()
	if want := strings.Join(words, "|") + "|"; err != nil || string(got) != want {
		t.Errorf("got %q and the error %v, want %q", got, err, want)
	}
}
