package textreader

import (
	"encoding/json"
	"strings"
	"testing"
)

func TestDetect_DoubtsUnconvertedSpellings(t *testing.T) {
	const everywhere, onlyJSON, nowhere = "CSV JSON list", "JSON", ""
	for values, want := range map[string]string{
		"5 Apr 2026|12 May 2026": everywhere, "Apr 5, 2026|April 12, 2026": everywhere, "5-Apr-26|N/A": everywhere,
		"13/01/2026|01/13/2026": everywhere, "2026-01-02|2026-01-03|13/01/2026": everywhere, "4/5/2026 9:30|4/5/2026 1:30 PM": everywhere,
		"$9.75|-$10|$1,250.00": everywhere, "9,75 €|10 €": everywhere, "12%|9%": everywhere, "1|2|(5.00)": everywhere, "5-|7": everywhere, "−5|7": everywhere,
		"2026-01-02|N/A": everywhere, "12|N/A": everywhere, "9.75|10.5": onlyJSON, "05.04.2026": "JSON list", "9,75|10,5": "JSON list",

		"12a|9|7": nowhere, "1.2.3|1.10.0": nowhere, "007|12": nowhere, "12|9": nowhere, "A-1|B-2": nowhere, "10-12|9-11": nowhere,
		"+4930123|+4940123": nowhere, "(030) 123|(040) 456": nowhere, "10.100.200.101|192.168.100.200": nowhere,
		"May|April": nowhere, "5 Apr 2026|soon": nowhere, "$5|free": nowhere, "$5|5 Apr 2026": nowhere, "#1|#2": nowhere,
		"2026.1.5|2026.10.1": nowhere, "12-34-56|20-00-00": nowhere, "N/A|-": nowhere,
	} {
		list := strings.Split(values, "|")
		var got []string
		described := detectAndDecode(";", "id;v\n1;"+strings.Join(list, "\n1;")+"\n", "")
		if strings.HasSuffix(described, "?") || strings.Contains(described, "markers") {
			got = append(got, "CSV")
		}
		if c := detectJSONStrings(t, list); c.Doubt.Exists() && c.Type == "VARCHAR" {
			got = append(got, "JSON")
		}
		if c := DetectValueList("v", list); c.Doubt.Exists() && c.Type == "VARCHAR" {
			got = append(got, "list")
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%s is doubtful in %v, want [%s]", values, got, want)
		}
	}
}

func TestDetectJSON_EmptyStringsRaiseNoDoubt(t *testing.T) {
	for _, value := range []string{"10115", "2026-01-02"} {
		if c := detectJSONStrings(t, []string{value, ""}); c.Doubt.Exists() {
			t.Errorf("%s beside an empty string has the doubt %+v", value, c.Doubt)
		}
	}
}

// detectJSONStrings returns the column for a field with the given values. It escapes slashes, as PHP does.
func detectJSONStrings(t *testing.T, values []string) Column {
	var text string
	for _, value := range values {
		record, _ := json.Marshal(map[string]string{"v": value}) // strings always encode
		text += strings.ReplaceAll(string(record), "/", `\/`) + "\n"
	}
	columns, err := DetectJSON(false, []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return columns[0]
}
