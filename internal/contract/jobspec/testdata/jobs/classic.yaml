source: {range: {from: -5, to: 10000}}
batch: {batches: 10}
start_after: 5s
stages:
- command: sh -c 'sleep 1; cat'
