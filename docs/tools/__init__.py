"""The programs that generate the manual's tables, and adapt its pages to the site."""
