package web

import (
	"embed"
	"html/template"
	"net/http"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/view"
)

//go:embed web.html web.css
var files embed.FS

var pageTemplate = template.Must(template.ParseFS(files, "web.html"))

// page is the data for pageTemplate.
type page struct {
	Title string
	Home  string // the path of the first page
	Ask   bool   // ask for the key
	Live  bool   // reload every two seconds
	Fault string
	Line  string
	Of    *pb.JobStats // a job's progress
	Logs  string       // the link to a job's logs
	Parts []section
}

// section is a part of a page: a table, or a text as the commands print it.
type section struct {
	Title, Text string
	Table       *htmlTable
}

// htmlTable is a view.Table for the template.
type htmlTable struct {
	Columns []htmlColumn
	Rows    [][]htmlCell
}

type htmlColumn struct {
	Title string
	Right bool
}

type htmlCell struct {
	Text, Link string
	Right      bool
}

// htmlTableOf converts a table. If link is not nil, it turns the text of each first cell into a URL.
func htmlTableOf(t *view.Table, link func(string) string) *htmlTable {
	shown := t.Shown()
	v := &htmlTable{}
	for _, i := range shown {
		v.Columns = append(v.Columns, htmlColumn{strings.ToLower(t.Columns[i].Title), t.Columns[i].Right})
	}
	for _, cells := range t.Rows {
		row := make([]htmlCell, len(shown))
		for place, i := range shown {
			row[place] = htmlCell{Text: view.Plain(cells[i]), Right: t.Columns[i].Right}
		}
		if link != nil {
			row[0].Link = link(cells[shown[0]])
		}
		v.Rows = append(v.Rows, row)
	}
	return v
}

func render(w http.ResponseWriter, status int, p *page) {
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.WriteHeader(status)
	pageTemplate.Execute(w, p) //nolint:errcheck // it fails only if the browser has disconnected
}
