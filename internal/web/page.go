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
	Title     string
	Home      string       // the URL path of the home page
	AskForKey bool         // show the form that asks for the site's secret key (Site.Key)
	Live      bool         // make the browser reload the page every two seconds
	Fault     string       // an error message to show
	Load      string       // the cluster's load, shown in the page's header
	Stats     *pb.JobStats // the statistics for the progress bar; nil except on a job's page
	Logs      string       // the link to a job's logs
	Parts     []section
}

// section is a part of a page. It holds either a table or preformatted text.
type section struct {
	Title, Text string
	Table       *htmlTable
}

// htmlTable is a view.Table in the form that the HTML template needs.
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

// htmlTableOf converts a view.Table for the HTML template. If the link function is not nil, the first
// cell of each row becomes a link. The function receives the cell's text and returns the URL.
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
	pageTemplate.Execute(w, p) //nolint:errcheck // Execute fails only if the browser has disconnected
}
