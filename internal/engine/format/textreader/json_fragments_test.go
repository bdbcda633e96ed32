package textreader

import (
	"strings"
	"testing"
)

// In each case, « and » enclose the lines of the first value that spans lines.
func TestFindSpanningJSON_SeparatesValuesFromBrokenLines(t *testing.T) {
	for _, marked := range []string{
		"{\"a\":1}\n{\"a\":2}\n",
		"{\"a\":1}\r\n\r\n  {\"a\":2}\r\n",
		"starting up\n{\"a\":1}\n{\"a\":\n",
		"{\"a\":\n{\"a\":1}\n{\"a\":2}\n",
		"{\"a\":\"cut\n{\"a\":1}\n\n",
		"[1]\n[2]\n",
		"{\"a\":1}\n«{\n \"parts\": [\n  {\"id\":9}\n ]\n}\n»{\"a\":2}\n",
		"«{\n\"parts\": [\n{\"id\":9}\n]\n}\n»{\"a\":2}\n",
		"«[\n{\"id\":8},\n{\"id\":9}\n]\n»",
		"{\"a\":1}\n«{\"parts\": [\n{\"id\":9}\n»",
		"«{\n\"id\": 2,\n\"parts\": [\n{\"id\":9}\n»{\"a\":2}\n",
		"« \"parts\": [\n  {\"id\":9}\n»",
		"«{\"id\":9}\n]}\n»{\"a\":2}\n",
	} {
		text := strings.NewReplacer("«", "", "»", "").Replace(marked)
		got := text
		if from, to := FindSpanningJSON([]byte(text)); from < to {
			got = text[:from] + "«" + text[from:to] + "»" + text[to:]
		}
		if got != marked {
			t.Errorf("got %q, want %q", got, marked)
		}
	}
}

func FuzzFindSpanningJSON(f *testing.F) {
	f.Add("{\n \"parts\": [\n  {\"id\":9}\n ]\n}")
	f.Fuzz(func(t *testing.T, text string) {
		text += "\n"
		from, to := FindSpanningJSON([]byte(text))
		isLineStart := func(at int) bool { return at == 0 || text[at-1] == '\n' }
		if !isLineStart(from) || !isLineStart(to) || from >= to && from != len(text) {
			t.Errorf("got %d to %d", from, to)
		}
	})
}
