package textreader

import (
	"fmt"
	"strings"
	"testing"
)

var doubtNames = map[DoubtKind]string{
	DateOrderDoubt: "order", CenturyDoubt: "century", SeparatorDoubt: "separator", MixedNotationDoubt: "mixed",
	VersionDoubt: "version", TypeDoubt: "type", SpellingDoubt: "spelling",
}

// detectAndDecode reads a CSV text with its detected columns, and adds the later text as if it came after the sample.
// It describes each column by its doubt, or else by its type and values.
func detectAndDecode(delimiter, sample, later string) string {
	options := UserCSVOptions{HasDelimiter: true, HasHeader: true}
	options.Dialect = Dialect{Delimiter: delimiter, Header: true, MaxRecordBytes: 1 << 20}
	s := Sample{Text: []byte(sample), IsWholeFile: true}
	det := DetectCSV([]Sample{s}, options)
	names, _ := det.ColumnNames(s)
	det.AddSample(s, names)

	columns := det.Columns()
	decoder := NewDecoder(DecoderOptions{Dialect: det.Dialect, Columns: columns, FieldNames: names})
	decoder.AddBlock(det.SampleRecords(Sample{Text: []byte(sample + later), IsWholeFile: true}), &File{})
	batch := decoder.TakeBatch()
	if len(batch.BadRecords) > 0 {
		return "refused " + string(batch.BadRecords[0].Record)
	}

	var described []string
	for i, c := range columns {
		switch {
		case c.Doubt.Exists() && c.Type != "VARCHAR":
			described = append(described, "doubtful "+c.Type)
		case len(c.Doubt.Markers) > 0:
			described = append(described, fmt.Sprint("markers", c.Doubt.Markers))
		case c.Doubt.Exists():
			described = append(described, doubtNames[c.Doubt.Kind]+"?")
		case c.Type == "VARCHAR":
			described = append(described, "text")
		default:
			var values []string
			for row := range int(batch.NumRows()) {
				values = append(values, batch.Column(i).ValueStr(row))
			}
			described = append(described, fmt.Sprint(c.Type, values))
		}
	}
	return strings.Join(described, " ")
}

func TestDetect_SettlesOrDoubtsValues(t *testing.T) {
	for _, c := range []struct{ delimiter, rows, want string }{ // | ends a row, and ¶ ends the sample
		{";", "1.250,50;3|9,75;1.500", "DOUBLE[1250.5 9.75] BIGINT[3 1500]"},
		{";", "9,5;-1.000|-10,25;1,5E+3", "DOUBLE[9.5 -10.25] DOUBLE[-1000 1500]"},
		{";", "1 250,5;1\u00a0500|9,75;2", "DOUBLE[1250.5 9.75] BIGINT[1500 2]"},
		{";", "1'250.5;1.500|2;2", "DOUBLE[1250.5 2] DOUBLE[1.5 2]"},
		{";", "1,500;9,75", "DOUBLE[1.5] DOUBLE[9.75]"},
		{";", "1.500.000;1.500", "BIGINT[1500000] BIGINT[1500]"},
		{";", "1.500;x|3;y", "separator? text"},
		{";", "1,500;x|3;y", "separator? text"},
		{";", "1.500;x|0.250;y", "DOUBLE[1.5 0.25] text"},
		{";", "1.500;48.2082;9,05", "separator? DOUBLE[48.2082] DOUBLE[9.05]"},
		{";", "1,2;9.75", "type? DOUBLE[9.75]"},
		{";", "1,2;1.500|1,2,3;2", "text separator?"},
		{";", "9,75;x|9.75;y", "mixed? text"},
		{";", "9,75;10.100.200.101;123 456 789;007,5", "DOUBLE[9.75] text text text"},
		{";", "3,9;3.9|3,10;3.10", "DOUBLE[3.9 3.1] version?"},
		{";", "1.1;1.500|1.2;12", "DOUBLE[1.1 1.2] separator?"},
		{";", "1.2;1,250|2.0;2,125", "DOUBLE[1.2 2] separator?"},
		{";", "24.12;0.9;1.500|15.01;1.0;2", "DOUBLE[24.12 15.01] DOUBLE[0.9 1] separator?"},
		{";", "1.1;9,75;1.500", "DOUBLE[1.1] DOUBLE[9.75] BIGINT[1500]"},
		{";", "9.5;1,2", "DOUBLE[9.5] type?"},
		{";", "1.1;1.500|1.2;2|9.75;3", "DOUBLE[1.1 1.2 9.75] DOUBLE[1.5 2 3]"},
		{";", "1250.5;1.500", "DOUBLE[1250.5] DOUBLE[1.5]"},
		{";", "0.25;1.500", "DOUBLE[0.25] DOUBLE[1.5]"},
		{";", "-1.5;1.500", "DOUBLE[-1.5] DOUBLE[1.5]"},
		{";", "48.2082;1.500", "DOUBLE[48.2082] DOUBLE[1.5]"},
		{";", "1,250.50;1.500", "DOUBLE[1250.5] DOUBLE[1.5]"},
		{"\t", "9,75\t1.500", "DOUBLE[9.75] BIGINT[1500]"},
		{"\t", "1,2\t1.500", "type? DOUBLE[1.5]"},
		{",", `"1,250.50",3|9.75,"1,500"`, "DOUBLE[1250.5 9.75] BIGINT[3 1500]"},
		{",", `"1,500",1.500|7,2`, "BIGINT[1500 7] DOUBLE[1.5 2]"},
		{",", `"1,500",x|"2,250",y`, "separator? text"},
		{",", `"1,2","101,102","101,102,103",2.5|3,103,4,1`, "type? separator? type? DOUBLE[2.5 1]"},

		{";", "9,75;3¶1,5;2.000", "DOUBLE[9.75 1.5] BIGINT[3 2000]"},
		{";", "9,75;3¶2.5;1", "refused 2.5;1"},
		{";", "x;3¶y;2.000", "refused y;2.000"},
		{",", "x,3.9¶y,3.10", "refused y,3.10"},
		{",", "x,3.10¶y,3.1", "refused y,3.1"},
		{",", "x,9.5¶y,9.50", "text DOUBLE[9.5 9.5]"},

		{",", "9.5,1,2026-01-02,true,12a,NA|N/A,#DIV/0!,-,n/a,-,NA", "markers[N/A] markers[#DIV/0!] markers[-] text text text"},
		{";", "9,5;1|n/a; ", "markers[n/a] markers[ ]"},
		{",", "3.9,3.1,1.1,1e5,12e3|3.10,3.10,1.10,12,9|3.11,3,1.45,1,1", "version? version? version? version? type?"},
		{",", "9.50,9.50,3.10,3.10,3.10|9.9,9.5,3.11,3.9,3.1|1,1,1,4.75,2.05",
			"DOUBLE[9.5 9.9 1] DOUBLE[9.5 9.5 1] DOUBLE[3.1 3.11 1] DOUBLE[3.1 3.9 4.75] DOUBLE[3.1 3.1 2.05]"},

		{",", "01/02/2026,01/02/2026 01:00:00 PM,25-01-05", "order? order? order?"},
		{",", "01/02/2026,01/15/2026,01.02.2026", "DATE[2026-01-02] DATE[2026-01-15] DATE[2026-02-01]"},
		{",", "13/01/2026,01/13/2026,01/02/2026", "DATE[2026-01-13] DATE[2026-01-13] order?"},
		{",", "24.12.68,24.12.99,24.12.24", "century? DATE[1999-12-24] DATE[2024-12-24]"},
	} {
		sample, later, _ := strings.Cut(strings.NewReplacer("|", "\n", "¶", "\n¶").Replace(c.rows)+"\n", "¶")
		first, _, _ := strings.Cut(sample, "\n")
		fields, _ := (&Dialect{Format: CSV, Delimiter: c.delimiter, Quote: '"', MaxRecordBytes: 1 << 20}).SplitFields([]byte(first))
		header := strings.Join(strings.Fields("a b c d e f")[:len(fields)], c.delimiter) + "\n"
		if got := detectAndDecode(c.delimiter, header+sample, later); got != c.want {
			t.Errorf("%s\n got %s\nwant %s", c.rows, got, c.want)
		}
	}
}

func TestDetect_TellsVersionsFromPrices(t *testing.T) {
	for values, wantVersions := range map[string]bool{
		"0.10 0.25 0.5": false, "9.5 12.30 12.5": false, "9.50 9.9 4.20 4.2 12.99": false, "4.20 4.9": false,
		"3.9 3.11 3.10": true, "3.8 3.10": true, "3.10 3.1": true, "1.1 1.10": true, "1.2 1.20": true,
		"1.20 1.10 1.9": true, "2.7 3.9 3.10": true,
	} {
		rows := "v\n" + strings.ReplaceAll(values, " ", "\n")
		last := strings.LastIndex(rows, "\n") + 1
		inSample := detectAndDecode(",", rows+"\n", "")
		afterSample := detectAndDecode(",", rows[:last], rows[last:]+"\n")
		if strings.HasPrefix(inSample, "DOUBLE") == wantVersions || strings.HasPrefix(afterSample, "DOUBLE") == wantVersions {
			t.Errorf("%s: got %s, and %s if the last value follows the sample", values, inSample, afterSample)
		}
	}
}

func TestDetect_DoubtsNumbersBesideMarkers(t *testing.T) {
	for want, values := range map[string]string{
		"markers": "#¡DIV/0!|#¿NOMBRE?|#DEEL/0!|#ДЕЛ/0!|#N/B|#Н/Д|#NV|#GETTING_DATA|#####|Err:502|–|—|−|..|…|k.A.|k. A.",
		"text":    "#12|#A1|#golang|12a|Error|ka|a:1",
	} {
		for value := range strings.SplitSeq(values, "|") {
			if got := detectAndDecode(",", "v\n9.5\n"+value+"\n", ""); !strings.HasPrefix(got, want) {
				t.Errorf("%s: got %s, want %s", value, got, want)
			}
		}
	}
}

func TestDetectJSON_DoubtsNumbersBesideMarkers(t *testing.T) {
	columns, err := DetectJSON(false, []byte(`{"a":1,"b":1,"c":"1"}`+"\n"+`{"a":"n/a","b":"many","c":"n/a"}`))
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for _, c := range columns {
		got = append(got, fmt.Sprint(c.Type, c.Doubt.Markers))
	}
	if want := "[JSON[n/a] JSON[] VARCHAR[n/a]]"; fmt.Sprint(got) != want {
		t.Errorf("got %v, want %s", got, want)
	}
}
