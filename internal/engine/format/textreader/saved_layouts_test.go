package textreader

import (
	"io"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/millrace/millrace/internal/base/bom"
)

func TestDetectCSV_SkipsTitleRows(t *testing.T) {
	checkDetections(t, UserCSVOptions{}, [][2]string{
		{"Report,,\n,,\nid,a,b\n1,x,y\n", "skip 2; id BIGINT, a, b, 1 good"},
		{"Details,,,,Values,\nid,a,b,c,d,e\n1,x,x,x,2,x\n", "skip 1; id BIGINT, a, b, c, d BIGINT, e, 1 good"},
		{"Report;\r\nk;v\r\nx;1\r\n", "delimiter ;; skip 1; k, v BIGINT, 1 good"},
		{"Report\n,,\n\nYear 2026,,\nk,v,w\nx,1,2\n", "skip 4; k, v BIGINT, w BIGINT, 1 good"},
		{"\"Sales,\nMay\",,\nk,v,w\nx,1,2\n", "skip 2; k, v BIGINT, w BIGINT, 1 good"},
		{"Report,,\nland,2024,2025\nx,1,2\n", "skip 1; land, 2024 BIGINT, 2025 BIGINT, 1 good"},
		{"Report,,,\n,v,w,\nx,1,2,\n", "skip 1; column0, v BIGINT, w BIGINT, column3, 1 good"},
		{"Report,,\nname,v,w\nname,1,2\n", "skip 1; name, v BIGINT, w BIGINT, 1 good"},
		{"Report,,\nname,city,a\nAnn,Graz,x\n", "skip 1; name, city, a, 1 good"},
		{"Report;;;\nDate:;05.01.2026;;\n;;;\nitem;qty;p;r\na;1;2;3\n", "delimiter ;; skip 3; item, qty BIGINT, p BIGINT, r BIGINT, 1 good"},
		{"Date:,05.01.2026,\nk,v,w\nx,1,2\n", "skip 1; k, v BIGINT, w BIGINT, 1 good"},
		{"Report,,\nYear,2026,\nBy,Ann,\n,,\nk,v,w\nx,1,2\n", "skip 4; k, v BIGINT, w BIGINT, 1 good"},
		{"Report,,\nitem,2025,Total\nx,1,2\n", "skip 1; item, 2025 BIGINT, Total BIGINT, 1 good"},
		{"Report,,\n,,\na,b,c\nx,y,z\n", "skip 2; a, b, c, 1 good"},
	})
}

func TestDetectCSV_KeepsSparseHeaderAndRecords(t *testing.T) {
	checkDetections(t, UserCSVOptions{}, [][2]string{
		{",v\nann,absent\nbob,1\ncy,2\n", "column0, v, 3 good"},
		{",a\n0,x\n1,y\n", "column0 BIGINT, a, 2 good"},
		{"id,,,\n1,,,\n2,,,\n", "id BIGINT, column1, column2, column3, 2 good"},
		{"name,,\nann,x,y\nbob,z,w\n", "name, column1, column2, 2 good"},
		{"a,b,,\n,,,\nw,x,y,z\np,q,r,s\n", "a, b, column2, column3, 3 good"},
		{"Name:,Age,\nann,3,\nbob,4,x\n", "Name:, Age BIGINT, column2, 2 good"},
		{"who,,\nann,x,\nbob,y,absent\ncy,z,1\ndi,z,2\n", "column0, column1, column2, 5 good"},
		{"ann,,\nbob,2025,1\ncy,3,4\n", "column0, column1 BIGINT, column2 BIGINT, 3 good"},
		{"1,,\n2,x,y\n3,z,w\n", "column0 BIGINT, column1, column2, 3 good"},
		{"ann,,\nbob,1,2\ncy,3,4\n", "column0, column1 BIGINT, column2 BIGINT, 3 good"},
		{"ann,,\nbob,x,true\ncy,y,false\n", "column0, column1, column2 BOOLEAN, 3 good"},
	})
}

func TestCSV_SkipsLinesOfSpaces(t *testing.T) {
	checkDetections(t, UserCSVOptions{}, [][2]string{
		{"  \na,b\n1,x\n   \n \t\r\n2,y\n ", "a BIGINT, b, 2 good"},
		{"a,b\n1,\"x\n  \ny\"\n  \n", "a BIGINT, b, 1 good"},
		{"a,b\n1,5\" pipe\n  \n", "a BIGINT, b, 1 good"},
		{"a\tb\n1\tx\n  \n\t\n", "delimiter \t; a BIGINT, b, 2 good"},
		{"name\nx\n  \ny\n", "name, 3 good"},
	})
}

func TestCSV_SkipsRepeatedHeaderIfProven(t *testing.T) {
	checkDetections(t, UserCSVOptions{}, [][2]string{
		{"a,b\nx,9\na,b\ny,10\n", "a, b BIGINT, 2 good"},
		{"a,b\na,b\na,b\na,b\nx,9\n", "a, b BIGINT, 1 good"},
		{"\"a\",\"b\"\r\n1,2\r\n" + bom.UTF8 + "\"a\",\"b\"\r\n3,4\r\n", "a BIGINT, b BIGINT, 2 good"},
		{"\"a\"\"x\",b\n1,2\n\"a\"\"x\",b", `a"x BIGINT, b BIGINT, 1 good`},
		{",a,a\n0,1,2\n,a,a\n0,3,4\n", "column0 BIGINT, a BIGINT, a_1 BIGINT, 2 good"},
		{"land,2024,2025\nx,1,2\nland,2024,2025\ny,3,4\n", "land, 2024 BIGINT, 2025 BIGINT, 2 good"},
		{"x\n1\nx\n2\n", "x BIGINT, 2 good"},
		{"a,b\nx,y\n" + bom.UTF8 + "a,b\nz,w\n", "a, b, 2 good"},
		// Nothing proves these lines to be headers.
		{"a,b\nx,y\na,b\nz,w\n", "a, b, 2 good 1 bad"},
		{"email\nx@y\nemail\nz@y\n", "email, 2 good 1 bad"},
		{"Report,\nk,v\nx,1\nk,v\ny,2\n", "skip 1; k, v BIGINT, 2 good 1 bad"},
		// These lines are records.
		{"apple\npear\napple\n", "apple, 2 good"},
		{"a,b\na,x\ny,b\n", "a, b, 2 good"},
		{"n/a,5\n1,6\nn/a,5\n", "column0, column1 BIGINT, 3 good"},
	})
	checkDetections(t, UserCSVOptions{Dialect: Dialect{Header: true}, HasHeader: true}, [][2]string{
		{"0,1\n1,1\n0,1\n", "0 BIGINT, 1 BIGINT, 2 good"},
	})
}

func TestLineFeedReader_ConvertsOnlyTextWithoutLineFeeds(t *testing.T) {
	progress := strings.Repeat("50%\r", 1000)
	for text, want := range map[string]string{
		"a\rb\r":            "a\nb\n",
		"a\r\rb":            "a\n\nb",
		"a\r":               "a\r",
		"a\r\nb\r\n":        "a\r\nb\r\n",
		"a\r\x00b\r":        "a\r\x00b\r",
		progress + "done\n": progress + "done\n",
		progress + progress: strings.Repeat("50%\n", 2000), // longer than a record may be
	} {
		r, err := NewLineFeedReader(iotest.HalfReader(strings.NewReader(text)), 5000)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := io.ReadAll(r); err != nil || string(got) != want {
			t.Errorf("%.20q: got %.20q, %v", text, got, err)
		}
	}
}
