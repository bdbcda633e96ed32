//go:build linux && cgo

package e2e

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"

	"github.com/millrace/millrace/internal/tests/longtest"
)

var picturesDir = flag.String("pictures", "", "save a picture of each web page in this folder")

// browserTab is a tab of Chromium.
type browserTab struct {
	*testEnv
	ctx     context.Context
	axe     string      // the source of axe-core
	console chan string // receives console errors, and the end markers that consoleErrors logs
}

// newBrowser starts Chromium, or skips the test.
func (w *testEnv) newBrowser() *browserTab {
	longtest.SkipCostly(w)
	needTool(w.T, "chromium", "Chromium")
	axe, err := os.ReadFile(os.ExpandEnv("$HOME/.cache/millrace/tools/axe.min.js"))
	if err != nil {
		w.Skip("SKIPPED: axe-core is missing; `.ci/install all` fetches it")
	}
	ctx, stop := context.WithTimeout(context.Background(), 3*defaultWaitTimeout)
	w.Cleanup(stop)
	ctx, stop = chromedp.NewExecAllocator(ctx, append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.ExecPath("chromium"), chromedp.NoSandbox, chromedp.DisableGPU, chromedp.StartTimeout(defaultWaitTimeout), chromedp.Flag("no-proxy-server", true),
		chromedp.Flag("force-prefers-reduced-motion", true), chromedp.Flag("host-resolver-rules", "MAP *.example 127.0.0.1"),
		chromedp.IgnoreCertErrors)...)
	w.Cleanup(stop)
	ctx, stop = chromedp.NewContext(ctx)
	w.Cleanup(stop)
	b := &browserTab{testEnv: w, ctx: ctx, axe: string(axe), console: make(chan string, 1000)}
	b.do(desktop)
	messages := chromedp.Console(ctx)
	go func() {
		defer close(b.console)
		for m := range messages {
			if m.Type == chromedp.ConsoleError || m.IsException() {
				b.console <- m.Text
			}
		}
	}()
	return b
}

var desktop, phone = chromedp.EmulateViewport(1280, 852), chromedp.EmulateViewport(360, 800)

// step runs a part of a test as a subtest, so that the later parts still run if it fails. Processes that it starts end
// with it.
func (b *browserTab) step(name string, run func()) {
	parent := b.T
	defer func() { b.T = parent }()
	parent.Run(name, func(t *testing.T) {
		b.T = t
		run()
	})
}

func (b *browserTab) must(_ any, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}

func (b *browserTab) do(steps ...chromedp.Action[chromedp.Void]) {
	b.Helper()
	b.must(nil, chromedp.Do(b.ctx, steps...))
}

// eval returns the value of a JavaScript expression, as text.
func (b *browserTab) eval(expression string) string {
	b.Helper()
	value, err := chromedp.Run(b.ctx, chromedp.Evaluate[string]("Promise.resolve("+expression+").then(String)", chromedp.EvalAwaitPromise))
	b.must(nil, err)
	return value
}

// awaitCondition waits until a page has loaded and the JavaScript condition holds in it.
func (b *browserTab) awaitCondition(format string, args ...any) {
	b.Helper()
	condition, deadline := fmt.Sprintf(format, args...), time.Now().Add(defaultWaitTimeout)
	for tick := time.Tick(50 * time.Millisecond); ; <-tick {
		holds, err := chromedp.Run(b.ctx, chromedp.Evaluate[bool]("document.readyState == 'complete' && !window.left && !!("+condition+")"))
		// Ignore errors and try again, because an error can mean that the next page is still loading.
		if holds {
			return
		}
		if time.Now().After(deadline) {
			b.Fatalf("never: %s (%v)\n%s", condition, err, b.eval("document.body.innerText"))
		}
	}
}

// awaitText waits until an element that matches the selector contains all the texts.
func (b *browserTab) awaitText(selector string, texts ...string) {
	b.Helper()
	for _, text := range append(texts, "") {
		b.awaitCondition("document.querySelector(%q)?.textContent.includes(%q)", selector, text)
	}
}

// navigateByScript runs a script that opens another page, and waits for that page.
func (b *browserTab) navigateByScript(format string, args ...any) {
	b.Helper()
	b.eval("(window.left = true, setTimeout(() => {" + fmt.Sprintf(format, args...) + "}))")
	b.awaitCondition("true")
}

func (b *browserTab) open(address string) {
	b.Helper()
	b.do(chromedp.Navigate(address))
}

// openLink opens a link that Millrace has printed, and returns the address to which the link redirects.
func (b *browserTab) openLink(link string) string {
	b.Helper()
	b.open("about:blank")
	b.must(chromedp.Call(b.ctx, page.Navigate, page.NavigateParams{URL: link}))
	b.awaitText("main")
	address, err := chromedp.Run(b.ctx, chromedp.Location())
	b.must(nil, err)
	return address
}

// clickAction clicks an action's button, and confirms the action if necessary. It doesn't use the mouse, which could miss
// the button because the page's layout shifts.
func (b *browserTab) clickAction(action string) {
	b.Helper()
	button := "button[data-action=" + action + "]"
	b.awaitText(button)
	b.eval(fmt.Sprintf("document.querySelector('summary[data-confirm=%s]')?.click()", action))
	b.awaitCondition("document.querySelector(%q).checkVisibility()", button)
	b.navigateByScript("document.querySelector(%q).click()", button)
}

// consoleErrors returns the errors since the last call.
func (b *browserTab) consoleErrors() (all []string) {
	b.eval("console.error('mark')")
	for text := range b.console {
		if text == "mark" {
			break
		}
		all = append(all, text)
	}
	return all
}

var internalTermPattern = regexp.MustCompile(`(?i).{0,40}(\b(positions?|sessions?|fences?|gossip)\b|__[kp]\d).{0,40}`)

// auditPage examines the page's wording, its accessibility in the dark and the light theme, its width on a phone, and
// the console errors. As a side effect, the page stops updating itself.
func (b *browserTab) auditPage(name string) {
	b.Helper()
	// axe-core needs a page that doesn't change. Pretend that the page is hidden, so that it stops polling for
	// updates.
	b.eval("Object.defineProperty(document, 'hidden', {value: true})")
	// Ignore any update that is already in flight.
	b.eval("DOMParser.prototype.parseFromString = () => document")
	if found := internalTermPattern.FindString(b.eval("document.querySelector('main').textContent")); found != "" {
		b.Errorf("%s has an inner word: %s", name, found)
	}
	if strings.Contains(b.eval("document.documentElement.outerHTML"), envSecret) {
		b.Errorf("%s shows the value of --env", name)
	}
	if b.eval("document.querySelector('img[onerror]')") != "null" {
		b.Errorf("%s has the attacker's element", name)
	}
	b.must(chromedp.Run(b.ctx, chromedp.Evaluate[bool](b.axe+";true")))
	for _, scheme := range []string{"dark", "light"} {
		b.must(chromedp.Call(b.ctx, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{
			Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: scheme}},
		}))
		// In the dark theme, check only the colours, because nothing else differs.
		options := map[string]string{"dark": "runOnly: ['cat.color'], rules: {'color-contrast-enhanced': {enabled: false}}"}[scheme]
		if found := b.eval(`axe.run({preload: false, resultTypes: ['violations'], ` + options + `}).then(r =>
			r.violations.map(v => [v.id, v.nodes[0].html, v.nodes[0].failureSummary].join('\n')))`); found != "" {
			b.Errorf("%s, %s: %s", name, scheme, found)
		}
		b.savePicture(name + "-" + scheme)
	}
	b.do(phone)
	if b.eval("document.documentElement.scrollWidth > innerWidth") == "true" {
		b.Errorf("%s is too wide for a phone", name)
	}
	b.savePicture(name + "-phone")
	b.do(desktop)
	if found := b.consoleErrors(); len(found) > 0 {
		b.Errorf("%s: the console has %q", name, found)
	}
}

func (b *browserTab) savePicture(name string) {
	if *picturesDir != "" {
		png, err := chromedp.Run(b.ctx, chromedp.CaptureScreenshot())
		b.must(nil, err)
		b.must(nil, os.WriteFile(filepath.Join(*picturesDir, name+".png"), png, 0o644))
	}
}
