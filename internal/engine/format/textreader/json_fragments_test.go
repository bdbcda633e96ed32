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
		"starting up\n{\"a\":1}\n«{\"a\":\n»",
		"{\"a\":1}\n«{\"a\":{}\n»",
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
		if from, to, _ := FindSpanningJSON([]byte(text)); from < to {
			got = text[:from] + "«" + text[from:to] + "»" + text[to:]
		}
		if got != marked {
			t.Errorf("got %q, want %q", got, marked)
		}
	}
}

// However a value is cut into lines and texts, all of it and nothing else belongs to it.
func TestOpenJSON_ContinuesUntilValueEnds(t *testing.T) {
	tokens := strings.Fields(`{ "a" : -1.5e3 , "b{\"" : [ {"id":9} , [ ] , null , { "c" : "]" } ] , "d" : {"id":8} }`)
	for cut := 1; cut < len(tokens); cut++ {
		_, _, open := FindSpanningJSON([]byte(strings.Join(tokens[:cut], "") + "\n"))
		if size, rest := open.ContinueWith([]byte("{\"id\":1}\n{\"id\":2}\n")); size != 0 || rest != "" {
			t.Errorf("%q takes %d bytes of two records, and leaves %q", open, size, rest)
		}
		for _, token := range tokens[cut:] {
			size, rest := open.ContinueWith([]byte(token + "\n"))
			if size != len(token)+1 {
				t.Fatalf("%q takes %d bytes of %q", open, size, token)
			}
			open = rest
		}
		if open != "" {
			t.Errorf("%q is open after the value", open)
		}
	}
}

func FuzzFindSpanningJSON(f *testing.F) {
	f.Add("{\n \"parts\": [\n  {\"id\":9}\n ]\n}")
	f.Fuzz(func(t *testing.T, text string) {
		text += "\n"
		from, to, open := FindSpanningJSON([]byte(text))
		open.ContinueWith([]byte(text))
		isLineStart := func(at int) bool { return at == 0 || text[at-1] == '\n' }
		if !isLineStart(from) || !isLineStart(to) || from >= to && from != len(text) {
			t.Errorf("got %d to %d", from, to)
		}
	})
}

func TestFindSpanningJSON_RestOfCutStringOpensValue(t *testing.T) {
	const nested = "{\"id\":99}\n"
	for line, opensValue := range map[string]bool{
		`cd","parts":[`: true, `c\"d", "part":`: true, `rts":[`: true,
		`loading [`: false, `error:`: false, `error in "config":`: false, `fields "a", "b": [`: false, `cd"}`: false,
	} {
		_, _, open := FindSpanningJSON([]byte(line + "\n"))
		if size, _ := open.ContinueWith([]byte(nested)); (open != "" && size > 0) != opensValue {
			t.Errorf("%s leaves %q open", line, open)
		}
		if from, to, _ := FindSpanningJSON([]byte(line + "\n" + nested)); (from < to) != opensValue {
			t.Errorf("%s: got %d to %d", line, from, to)
		}
		if from, to, _ := FindSpanningJSON([]byte(line + "\n" + nested + nested)); from < to {
			t.Errorf("%s takes two records with it", line)
		}
	}
}
