workMem: 2MB
