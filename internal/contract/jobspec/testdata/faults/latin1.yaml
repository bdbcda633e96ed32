source: {files: [a.txt]}
name: café
